"""The settings of a worker whose backend fetches tokens."""

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES

DATABASES["default"]["ENGINE"] = "tests.faults.token_backend"
