"""Repeated warnings are limited to one in an interval."""

from django_pgqueue.core import clock
from django_pgqueue.core.throttle import Throttle


def test_the_first_warning_is_allowed_and_then_one_a_minute(monkeypatch):
    throttle = Throttle()

    def allow_at(seconds):
        monkeypatch.setattr(clock, "now", lambda: seconds)
        return throttle.allow()

    assert list(filter(allow_at, [0, 1, 59, 60, 119, 500, 559, 560])) == [0, 60, 500, 560]


def test_each_key_has_its_own_interval():
    throttle = Throttle()

    assert list(filter(throttle.allow, "abab")) == ["a", "b"]
