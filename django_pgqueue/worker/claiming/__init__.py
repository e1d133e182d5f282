"""
Decide when a child claims, how many jobs, and where in the index it starts. The statements are in `db`.

Read `claimer` first, then `cursors` and `scanner`.
"""
