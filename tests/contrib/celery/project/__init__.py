CELERY_APPS = ["django_pgqueue.contrib.celery", "django_celery_results"]
