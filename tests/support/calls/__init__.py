"""
Make every public call in every documented setting.

`entries` lists the calls and their results, `rows` has the data that they act on, and `callers` makes them in each kind
of transaction. `tests/api/test_every_call.py` combines those with each kind of database. Nothing here needs pytest, so
it also runs as a program in a project with other settings and packages.
"""
