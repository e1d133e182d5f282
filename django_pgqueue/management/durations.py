"""Parse durations given on the command line."""

import argparse
import re

UNITS = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}


def parse_duration(text: str) -> int:
    """Return the number of seconds in *text*, such as ``2h``."""
    found = re.fullmatch(r"(\d{1,9})([smhd])", text)
    if found is None:
        raise argparse.ArgumentTypeError("must be a number with s, m, h or d, such as 2h")
    return int(found[1]) * UNITS[found[2]]
