"""Read statement durations from the server log."""

import json
import re
import time
from datetime import datetime

from .server import Databases

# Required server settings. Parameter values are large and not needed, so they aren't logged.
SETTINGS = {
    "logging_collector": "on",
    "log_destination": "jsonlog",
    "log_directory": "statements",
    "log_filename": "all.log",
    "log_rotation_age": "0",
    "log_rotation_size": "0",
    "log_timezone": "UTC",
    "log_parameter_max_length": "0",
}
DURATION = re.compile(r"duration: ([\d.]+) ms  (statement|parse|bind|execute)")


class StatementLog:
    """The statements of sessions that connect to *database* from now on. Empty unless the server is private."""

    def __init__(self, databases: Databases, database: str) -> None:
        self._file = databases.directory / "server/data/statements/all.json"
        self._database = database
        self._offset = 0
        if self._file.exists():
            self._offset = self._file.stat().st_size
            databases.value("postgres", f"ALTER DATABASE {database} SET log_min_duration_statement = 0")

    def milliseconds(self, mark: str, since: int, until: int) -> list[float]:
        """Return the durations of statements containing *mark* between two monotonic timestamps."""
        if not self._file.exists():
            return []
        clock_offset = time.time() - time.monotonic()
        begin, end = since / 1e9 + clock_offset, until / 1e9 + clock_offset
        found = []
        partial: dict[int, float] = {}  # Parse and bind time of each session's pending statement.
        with self._file.open(encoding="utf-8", errors="replace") as lines:
            lines.seek(self._offset)
            for line in lines:
                entry = json.loads(line)
                if entry.get("dbname") != self._database or mark not in entry.get("message", "").lower():
                    continue
                if not (match := DURATION.match(entry["message"])):
                    continue
                took = partial.pop(entry["pid"], 0.0) + float(match[1])
                if match[2] in ("parse", "bind"):
                    partial[entry["pid"]] = took
                elif begin <= _seconds(entry["timestamp"]) <= end:
                    found.append(took)
        return found


def _seconds(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp.replace(" UTC", "+00:00")).timestamp()
