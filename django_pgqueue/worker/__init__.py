"""
The worker that ``manage.py runworker`` starts: one supervisor process and one or more child processes.

    supervisor (runs no tasks)
    ├─ main thread          starts, monitors and replaces children
    ├─ maintenance thread   renews leases, recovers jobs, enqueues schedules, prunes old jobs
    ├─ listener thread      receives notifications and wakes a child
    └─ child 1 … N
       ├─ control loop      claims jobs and finalizes their outcomes
       └─ slots             run tasks: one thread each, plus an event loop for async tasks

A child publishes each claim in shared memory before the task starts. The supervisor can therefore renew leases however
busy the child is, and knows which tasks had started if the child dies. Every process also has a watchdog thread for
unresponsive connections and a thread that calls the project's log handlers.

The supervisor process runs `supervisor` and `maintenance`. A child process runs `child`, `claiming` and `slots`. They
communicate through `ipc`.
"""
