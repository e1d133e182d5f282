"""Optional apps that use only the public API: `celery` and `mail`."""
