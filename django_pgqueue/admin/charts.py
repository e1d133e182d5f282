"""
Small charts as SVG, drawn on the server.

A strip is a row of bars on a scale of its own, so that three failures can be seen beside ten thousand jobs that were
done. Colours and sizes are those of the style sheet; a strict Content-Security-Policy allows no others.

A page has hundreds of bars and cells. They are put together here, since a template would take much longer.
"""

from collections.abc import Sequence
from html import escape
from typing import NamedTuple

from django.utils.html import format_html
from django.utils.safestring import SafeString

HEIGHT = 40
GAP = 0.2  # between two bars, each of which has a width of 1 with its gap
LEAST_HEIGHT = 1.5  # of a bar that is not empty


class Bar(NamedTuple):
    """One bar of a strip. *text* is its value in words, and is shown where somebody points at it."""

    value: float
    text: str


def strip(kind: str, labels: Sequence[str], bars: Sequence[Bar]) -> SafeString:
    """Return *bars* as an SVG as wide as its place, the highest from top to bottom. *kind* is a class of the CSS."""
    highest = max((bar.value for bar in bars), default=0)
    drawn = "".join(
        f'<rect x="{place}" y="{HEIGHT - height:.1f}" width="{1 - GAP}" height="{height:.1f}">'
        f"<title>{escape(label)}: {escape(bar.text)}</title></rect>"
        for place, (label, bar) in enumerate(zip(labels, bars, strict=True))
        if bar.value
        for height in [max(LEAST_HEIGHT, HEIGHT * bar.value / highest)]
    )
    return format_html(
        '<svg class="pgqueue-strip {}" viewBox="0 0 {} {}" preserveAspectRatio="none" aria-hidden="true">{}</svg>',
        kind,
        len(bars),
        HEIGHT,
        SafeString(drawn),
    )


def rows(labels: Sequence[str], *strips: Sequence[Bar]) -> SafeString:
    """Return the rows of a table with a column for each of the *strips*. Rows without any bar are left out."""
    return SafeString(
        "".join(
            f'<tr><th scope="row">{escape(label)}</th>{"".join(map(_cell, bars))}</tr>'
            for label, *bars in zip(labels, *strips, strict=True)
            if any(bar.value for bar in bars)
        )
    )


def _cell(bar: Bar) -> str:
    return f'<td class="pgqueue-number">{escape(bar.text)}</td>'
