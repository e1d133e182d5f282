import pytest

from tests.support.helpers import backend


@pytest.fixture(params=["loop", "thread"])
def either_driver(request, settings):
    """Drive async tasks from the event loop, and from a thread as with middleware that is only synchronous."""
    if request.param == "thread":
        settings.TASKS = {"default": backend("default", MIDDLEWARE=["tests.support.app.option_tasks.pass_through"])}
    return request.param
