"""A database backend that fetches its password, and `settings` that use it."""
