"""The ``runworker`` process, which starts, monitors, wakes and replaces children, and runs no tasks."""
