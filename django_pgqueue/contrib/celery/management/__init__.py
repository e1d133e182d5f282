"""The command line of the Celery bridge; see `commands`."""
