"""Loaded by the commands of a `Project`. Garbage collection would take a third of their time, mostly at exit."""

import atexit
import gc

gc.set_threshold(50_000)
atexit.register(gc.freeze)
