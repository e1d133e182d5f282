import os

ALLOWED_HOSTS = ["testserver"]
DATABASE_NAME = f"pgqueue_on_windows_{os.environ.get('PYTEST_XDIST_WORKER', 'main')}"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": DATABASE_NAME}}
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")),
    "django_pgqueue",
    "django_pgqueue.contrib.celery",
    "shop",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
PGQUEUE_CELERY_APP = "shop.tasks.app"
ROOT_URLCONF = "urls"
SECRET_KEY = "windows"
STATIC_URL = "static/"
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "QUEUES": [], "OPTIONS": {"BACKOFF": 0}}}
PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": PROCESSORS},
    }
]
TIME_ZONE = "Europe/Warsaw"
