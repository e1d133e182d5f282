"""
Reports for operators: the health check, ``doctor``, Prometheus metrics, and why a job is waiting.

What is wrong with jobs and workers is decided in `problems`, which the admin uses too. This package chooses which
problems each report shows, and adds checks of the configuration. Read `health` first.
"""
