"""The Celery bridge's management command, `pgqueue_import_beat`."""
