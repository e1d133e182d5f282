"""The migrations of the Celery bridge's models."""
