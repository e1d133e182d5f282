"""The same project with an admin, and with settings and models that have each broken an action."""

from settings import *  # noqa: F403
from settings import DATABASES, INSTALLED_APPS, TASKS

ALLOWED_HOSTS = ["testserver"]
AUTH_USER_MODEL = "office.User"
DATABASES["default"] |= {"ATOMIC_REQUESTS": True, "OPTIONS": {"pool": {"min_size": 1, "max_size": 1, "timeout": 20}}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS += [*(f"django.contrib.{name}" for name in ("admin", "auth", "messages", "sessions")), "office"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
ROOT_URLCONF = "office.urls"
STATIC_URL = "/static/"
TASKS["default"]["QUEUES"] = []
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
