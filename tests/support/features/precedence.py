"""Cases for options that can be set at several levels."""

from itertools import permutations

import pytest


def cases(levels):
    """
    Return ``(option, {level: index of its value}, index of the value that must apply)`` for every pair of levels.

    *levels* has each level's options, strongest first. Both orders of values are tried, so that neither the minimum nor
    the maximum passes. Each level is also tried alone.
    """
    found = []
    for option in sorted(set().union(*levels.values())):
        names = [name for name, options in levels.items() if option in options]
        for pair in permutations(names, 2):
            winner = pair.index(min(pair, key=names.index))
            found.append(pytest.param(option, {pair[0]: 0, pair[1]: 1}, winner, id="-".join([option, *pair])))
        found += [pytest.param(option, {name: 1}, 1, id=f"{option}-{name}") for name in names if len(names) > 1]
    return found
