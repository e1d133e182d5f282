"""With ``runworker --preload all``, notice if running the system checks before the tasks changes the beat entries."""

from typing import Any

from .conf import get_app, import_urls


class ImportWatch:
    """Create it before the checks. A worker that gets a difference imports the project again, in the usual order."""

    def __init__(self) -> None:
        self._app = app = get_app()
        self._receivers_when_sent: dict[Any, int] = {}
        app.on_after_configure.connect(self._count_receivers, weak=False)
        app.on_after_finalize.connect(self._count_receivers, weak=False)
        import_urls()  # The entries of views run in either order.
        self._entries = dict(app.conf.beat_schedule)

    def after_checks(self) -> list[str]:
        are_equal = dict(self._app.conf.beat_schedule) == self._entries
        return [] if are_equal else ["beat entries from template libraries, middleware or checks"]

    def after_tasks(self) -> list[str]:
        return [
            f"a receiver of {signal.name} that was connected too late"
            for signal, count in self._receivers_when_sent.items()
            if len(signal.receivers) > count
        ]

    def _count_receivers(self, signal: Any, **kwargs: Any) -> None:
        self._receivers_when_sent[signal] = len(signal.receivers)
