"""Inspect and change the test database: its schema, rows, plans, roles and sessions."""
