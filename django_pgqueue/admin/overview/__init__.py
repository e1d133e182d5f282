"""
The overview, which replaces the app's index page.

Read `page` first. `key_numbers`, `periods` and `problems` are its numbers, its charts and its list of problems.
"""
