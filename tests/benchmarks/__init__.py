"""
Benchmarks that compare this queue with other queues and with plain PostgreSQL, on one private, durable server.

    python -m tests.benchmarks drain --peers graphile-worker,pgqueuer,django-tasks-db --json drain.json

See docs/topics/performance.md for the method and the results. Each benchmark has its own module, and `bench` runs them.
"""
