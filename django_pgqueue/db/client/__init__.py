"""
A worker's own connections, which don't go through Django. Those of tasks are in `execution.connections`.

Read `connection` first. It sends statements with `pipeline`. `credentials` asks a backend how to log in, `reconnect`
handles outages, and `poolers` finds a pooler's mode.
"""
