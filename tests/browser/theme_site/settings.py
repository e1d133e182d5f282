"""A project that uses the admin theme named by THEME, set up as docs/howto/customize-the-admin.md says."""

import os

THEME = os.environ["THEME"]
THEME_APPS = {"stock": [], "django_daisy": ["django_daisy", "django.contrib.humanize"]}
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
INSTALLED_APPS = [
    *THEME_APPS.get(THEME, [THEME]),  # A theme must precede the admin.
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "django_pgqueue",
    "shop",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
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
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "urls"
SECRET_KEY = "tests"  # It shares the database and the sessions of the test suite.
STATIC_URL = "/static/"
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "QUEUES": ["default", "email"]}}
USE_TZ = True
JAZZMIN_SETTINGS = {
    "custom_links": {"django_pgqueue": [{"name": "Overview", "url": "/admin/django_pgqueue/"}]},
    "use_google_fonts_cdn": False,
}
