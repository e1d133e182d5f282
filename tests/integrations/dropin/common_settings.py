"""Settings that the sample project uses with every backend."""

import os

DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
INSTALLED_APPS = ["library"]
SECRET_KEY = "dropin"
USE_TZ = True

try:
    import django.tasks  # noqa: F401
except ImportError:  # Django 5.2
    FRAMEWORK = "django_tasks"
else:
    FRAMEWORK = "django.tasks"

# Django's built-in backends, which the switch doesn't affect.
OTHER_BACKENDS = {
    "immediate": {"BACKEND": f"{FRAMEWORK}.backends.immediate.ImmediateBackend"},
    "dummy": {"BACKEND": f"{FRAMEWORK}.backends.dummy.DummyBackend"},
}
