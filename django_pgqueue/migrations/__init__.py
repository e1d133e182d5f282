"""The app's migrations. Read `_operations` and docs/internals/releasing.md before adding one."""
