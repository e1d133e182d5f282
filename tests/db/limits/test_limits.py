"""Import these from `tests.support.limits`."""

from tests.support.limits import ERROR, ORDER, RATE, TWO, admit, call_all, end, run_next  # noqa: F401
