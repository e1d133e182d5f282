"""
What ``manage.py runworker`` starts.

    runworker ── supervisor: starts children, and replaces them when they end         (runs no task)
                   │  upkeep: renews leases, takes back the jobs of dead workers, deletes old ones
                   │  listener: hears that a job was enqueued, and wakes a child
                   ├─ child 1: control loop ── slots (threads; one event loop for async tasks)
                   └─ child N …

A child writes each claim into memory that it shares with the supervisor, before the task may start. So the supervisor
can renew leases however busy the child is, and knows after its death which tasks had started.

The modules, in an order in which they can be read. `supervisor/`, the process that the command starts:

    supervisor, signals        the main thread: it keeps children running until it is asked to stop
    restarts, process, hangs   keep one child running; a child seen from outside; whether it hangs
    upkeep, upkeep_session     a thread with many duties, and its connection
    renewals, deaths, pruner   these duties: renew leases; take back the jobs of dead processes; delete old jobs
    figures_writer             another duty: append what was counted
    dead_letters               another duty: have a child announce the dead letters of dead processes
    scheduler, paused_queues   more duties: make the jobs of schedules; hear which queues people have paused
    lane_repair                and one more: release blocked jobs that no worker would check
    listener                   the thread that hears notifications
    doorbell, sleep_locks      who is woken when a job is enqueued; the locks of a worker that sleeps
    stacks                     answers people who ask what a task is doing now

`child/`, the process that claims jobs:

    main, loop                 where it begins and ends; its control loop
    declarer                   the thread that imports all tasks, and says which schedules there are
    rounds                     one transaction of that loop
    claimer                    when to claim jobs, and when to look for them first
    lanes                      when to let jobs go that wait for others
    express, limit_updater     which claims prefer such jobs; applying changed limits to a backlog
    probes                     which job tries whether the outage of a queue is over
    floors, looks              where a claim begins; how to find the jobs that it does not meet
    pauses, reach              how often to look, and how far back
    pacing, retirement         how many jobs to claim, and when to claim no more
    owner_names                the names to claim under
    jobs_in_hand               what is claimed, until its end is written
    endings, settler           what follows the end of a job; what is still to be written
    announcer                  log lines and signals, after the commit
    orders, wake_pipe          what the supervisor says to it
    reports                    what it says to the supervisor
    notifications              how it hears of new jobs itself, if it is the only child

`slots/`, where the child runs tasks:

    slots                      the threads that run jobs
    job_in_hand                a claimed job on its way through the child
    atomic                     call a task and write its ending in one transaction
    database_faults            refunds attempts that found no connection, or a read-only server
    event_loop, series         where async tasks run; how they follow each other there
    interrupter, interruption  which tasks have to end, and how to end one from outside
    stacks                     what a task is doing now
    deadlock                   whether all jobs wait for a lock that an interrupted task has left behind

What both processes use stands here:

    config                     what the worker is told to do
    entry, messages            where a child is started; what supervisor and child say to each other
    claim_table                the memory that they share
    figures_pipe               how a child sends what it has counted
    stack_file                 the file in which a child shows the stack of a task
    connection, outages        the worker's own connections; what it does while the database is away
    watchdog                   the thread that breaks off waits for a lost network
    refusals                   jobs whose rows the database does not let the worker write
    task_connections, task_sessions, cancelling    the database connections of the project's own code
    connection_limit           how many of these there may be
    logs, call_thread          the thread that calls the project's log handlers
    steady, waiting            threads that begin again when they fail; how a thread sleeps and is woken
"""
