"""Check the cells that the arguments name, and write their problems to ``problems.json``."""

import json
import os
import signal
import sys
from pathlib import Path

import django


def main(labels):
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it stops its workers
    django.setup()
    from .program import check

    folder = Path(os.environ["COMBINATIONS_FOLDER"])
    (folder / "problems.json").write_text(json.dumps(check(labels, folder)))


main(sys.argv[1:])
