"""The test settings as a django-configurations class."""

from configurations import Configuration

from tests import settings


class Tests(Configuration):
    locals().update({name: value for name, value in vars(settings).items() if name.isupper()})
