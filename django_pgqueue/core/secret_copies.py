"""Find the copies of secrets in text: verbatim, quoted, encoded, or cut short."""

import html
import json
import re
from base64 import b64encode
from collections.abc import Iterable, Iterator
from urllib.parse import quote, quote_plus

from .errors import MAX_LINE_CHARS, storable_text

MIN_CHARS = 4  # shorter strings occur in any text by chance
PIECE_CHARS = 12  # this much of a secret is recognized anywhere; less only where the text was cut

# Where text may have been cut: at the marker of `errors.truncate`, an ellipsis, a quote or the end of a line.
CUT = re.compile(r"\s?\[… \d+ characters omitted …\]\s?|\.\.\.|[…'\"]|$", re.MULTILINE)


class CopyFinder:
    def __init__(self, secrets: Iterable[str]) -> None:
        forms = {form for secret in secrets for form in _forms(secret) if len(form) >= MIN_CHARS}
        # Truncation keeps the ends of a long line, so the middle of a huge secret need only be found as a whole.
        self._whole = [form for form in forms if not PIECE_CHARS <= len(form) <= MAX_LINE_CHARS]
        ends = {end for form in forms for end in (form[:MAX_LINE_CHARS], form[-MAX_LINE_CHARS:])}
        self._pieces = {end[at : at + PIECE_CHARS] for end in ends for at in range(len(end) - PIECE_CHARS + 1)}
        self._heads = {form[:size] for form in forms for size in range(MIN_CHARS, PIECE_CHARS)}
        self._tails = {form[-size:] for form in forms for size in range(MIN_CHARS, PIECE_CHARS)}

    def replace(self, text: str, mask: str) -> str:
        """Return *text* with *mask* in place of each copy. Copies that overlap get one mask."""
        parts, position = [], 0
        for start, end in sorted(self._spans(text)):
            if start >= position:
                parts += [text[position:start], mask]
            position = max(position, end)
        return "".join([*parts, text[position:]])

    def _spans(self, text: str) -> Iterator[tuple[int, int]]:
        for form in self._whole:
            start = -1
            while (start := text.find(form, start + 1)) >= 0:
                yield start, start + len(form)
        for start in range(len(text) - PIECE_CHARS + 1):
            if text[start : start + PIECE_CHARS] in self._pieces:
                yield start, start + PIECE_CHARS
        for cut in CUT.finditer(text):
            before, after = cut.span()
            for size in range(MIN_CHARS, PIECE_CHARS):
                if size <= before and text[before - size : before] in self._heads:
                    yield before - size, before
                if text[after : after + size] in self._tails:
                    yield after, after + size


def _forms(secret: str) -> Iterator[str]:
    """Yield the ways in which messages and logs commonly write *secret*."""
    data = secret.encode(errors="backslashreplace")
    for text in (storable_text(secret), repr(secret)[1:-1], repr(data)[2:-1], html.escape(secret)):
        yield from (text, " ".join(text.split()))  # a job's last error has its white space collapsed
    for text in (json.dumps(secret)[1:-1], json.dumps(secret, ensure_ascii=False)[1:-1]):
        yield from (text, text.replace("/", "\\/"))
    if quote(data, safe="") != secret:
        for text in (quote(data), quote(data, safe=""), quote_plus(data), quote(data, safe="!$&'()*+,/:;=?@")):
            yield from (text, quote(text), re.sub("%..", lambda escape: escape[0].lower(), text))
    yield data.hex()
    # Base64 depends on the offset, as in "user:password". Characters that share bits with a neighbor are left out.
    for offset, first in enumerate((0, 2, 3)):
        text = b64encode(bytes(offset) + data).decode()[first : (offset + len(data)) * 4 // 3]
        yield from (text, text.replace("+", "-").replace("/", "_"))
