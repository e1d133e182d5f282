"""Optional apps that use only the public API. Start with `celery`."""
