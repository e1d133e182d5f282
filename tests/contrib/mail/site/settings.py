import json
import os

from tests.settings import *  # noqa: F403
from tests.settings import INSTALLED_APPS

INSTALLED_APPS += ["django_pgqueue.contrib.mail", "tests.contrib.mail.site"]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {
        "mail": {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR"},
        "console": {"class": "logging.StreamHandler"},
    },
    "root": {"handlers": ["mail", "console"], "level": "INFO"},
}
globals().update(json.loads(os.environ["MAIL_SETTINGS"]))
