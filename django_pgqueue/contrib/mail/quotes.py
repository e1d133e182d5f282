"""
Keep a message's secrets out of its job's errors, which staff can read and which are logged.

A spam filter may quote the link or the code for which it refuses a message, in any form. So any word of the message
counts as a secret, unless it is spelled like an ordinary word, and whatever a reply quotes of it becomes asterisks.
Only letters and digits are compared, in any case, so that wrapping, escaping and punctuation hide no quote. Status
codes, addresses and the hosts of links are kept, because they explain the refusal.

A short random token can be spelled like an ordinary word. So the path of a link to one of the message's own sites is
masked whole.
"""

import email.message
import email.policy
import re
import traceback
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import unquote
from uuid import UUID

from django_pgqueue import Cancel, Fail, Retry, Snooze, Unavailable, sources
from django_pgqueue.exceptions import reported_instead_of

from .serialization import StoredMessage

MAX_ORDINARY_LETTERS = 15
# A shorter word occurs in replies by chance. Of a longer word, any piece of PIECE_CHARS counts as a quote.
MIN_WORD_CHARS, PIECE_CHARS = 4, 6

# What precedes an "@" in the middle of a link may be a password or a token. Both patterns match only ASCII, because
# in a language without spaces, a code may adjoin an address or a host.
ADDRESS = r"""(?a:(?<![^\s<(\["',;])[\w.+-]++@(?P<domain>[\w.-]{1,253}))"""
HOST = r"(?a:(?i:https?)://(?![^\s/@]*+@)(?P<host>[\w.-]{1,253}))"
PUBLIC = re.compile(f"{ADDRESS}|{HOST}")
# A token or a code may have short parts, as in "ABC-DEF" and "123 456", which are a secret only together.
WORD = re.compile(r"[\w-]+")
SPACE_IN_NUMBER = re.compile(r"\s(?<=\d\s)(?=\d)")
# Some languages have no spaces around a code, so other scripts end a part too.
SHORT_PART = re.compile(rf"\b[^\W_]{{{MIN_WORD_CHARS},{PIECE_CHARS - 1}}}\b", re.ASCII)

# Each line of a reply repeats its enhanced status code, even in the middle of a wrapped token.
STATUS_CODE = r"^[245]\d\d\b|(?:(?<![\w.])|(?<=\\n))[245]\.\d{1,3}\.\d{1,3}\b"
REPLY_PART = re.compile(
    rf"""
    {STATUS_CODE} | {ADDRESS} | {HOST} | \\[nrt]
    | (?P<bytes>(?:(?:%|\\x)[0-9a-fA-F]{{2}})+)
    | \\u(?P<code_point>[0-9a-fA-F]{{4}})
    | (?P<character>[^\W_])
    """,
    re.VERBOSE,
)
DOMAIN = re.compile(r"(?<![\w-])[\w-]++(?:\.[\w-]+)+")
LINK = re.compile(rf"""(?P<site>{DOMAIN.pattern})(?::\d+)?(?=[/?#](?P<path>[^\s<>"']+))""")
BASE64_HEADER = re.compile(r"(?<=\?[bB]\?)[\w+/]+")  # A quote of a raw header can't be compared, but can be decoded.


def mask(texts: Iterable[str], message: StoredMessage) -> dict[str, str]:
    """Return each of *texts* without its quotes of the secrets of *message*, which is read once, if at all."""
    if not (texts := set(texts)):
        return {}
    words = _UnusualWords(message)
    places = {text: _places_of_pieces(text, words.domains) for text in texts}
    quoted = words.pieces_among({piece for each in places.values() for piece in each})
    return {
        text: _masked(text, [*(each[piece] for piece in quoted & each.keys()), _places_of_paths(text, words.sites)])
        for text, each in places.items()
    }


@contextmanager
def masking_errors(message: StoredMessage) -> Iterator[None]:
    """Replace an exception that quotes a secret, as one with a provider's response may, by its masked text."""
    try:
        yield
    except Exception as error:
        chain = sources.exception_chain(error)
        described = ["".join(traceback.format_exception_only(each, show_group=True)).strip() for each in chain]
        parts = [each.partition(" ") for each in described]  # The name of a class is no quote.
        masked = mask((text for _name, _space, text in parts), message)
        if all(text == each for text, each in masked.items()):
            raise
        replacement = _with_text(error, "\n".join(name + space + masked[text] for name, space, text in parts))
        raise reported_instead_of(error, replacement) from None


def _with_text(error: Exception, text: str) -> Exception:
    """Return an exception that has the same effect on the job as *error*, but only this *text*."""
    if isinstance(error, Retry | Snooze):
        return Retry(error.delay, text) if isinstance(error, Retry) else Snooze(error.delay, text)
    for error_class in (Cancel, Fail, Unavailable, TimeoutError):
        if isinstance(error, error_class):
            return error_class(text)
    return Retry(reason=text)


class _UnusualWords:
    """
    The words of *message* that may be secrets.

    *sites* are the hosts of its links. *domains* are those and the hosts of its addresses, with their parents.
    """

    def __init__(self, message: StoredMessage) -> None:
        text = SPACE_IN_NUMBER.sub("-", "\n".join(_texts_of(message)))
        # Most of a long text is ordinary or repeated, and splitting finds that much faster than a pattern.
        text = unquote(" ".join(each for each in set(text.split()) if not _is_ordinary(each)))
        split = PUBLIC.split(text)  # Each address or host leaves the two groups of the pattern.
        self.sites = {each.casefold().strip(".") for each in split[2::3] if each}
        hosts = self.sites | {each.casefold().strip(".") for each in split[1::3] if each}
        self.domains = {host.split(".", depth)[-1] for host in hosts for depth in range(host.count("."))}
        words = set(WORD.findall(" ".join(split[::3]).replace("_", "-")))
        self._text = " ".join(map(_unusual_parts, words))

    def pieces_among(self, pieces: set[str]) -> set[str]:
        """Return those *pieces* that are a short word or a short part of one, or that occur in a longer word."""
        parts = {each.lower() for each in set(SHORT_PART.findall(self._text)) if not _is_ordinary(each)}
        letters = self._text.replace("-", "").casefold()
        found = pieces.intersection([*parts, *letters.split()])
        # Every long piece contains a shortest one that starts at such a step, which saves most comparisons.
        step = PIECE_CHARS - MIN_WORD_CHARS + 1
        for at in range(0, len(letters), step):
            if letters[at : at + MIN_WORD_CHARS] in pieces:
                runs = (letters[start : start + PIECE_CHARS] for start in range(max(at - step + 1, 0), at + 1))
                found.update(each for each in runs if len(each) == PIECE_CHARS and each in pieces)
        return found


def _unusual_parts(word: str) -> str:
    """Return *word* if a part of it is unusual, but without any long ordinary part, such as that of "Message-ID"."""
    if "-" not in word:
        return "" if _is_ordinary(word) else word
    parts = [each for each in word.split("-") if each]
    if all(map(_is_ordinary, parts)):
        return ""
    return "-".join(" " if len(each) >= PIECE_CHARS and _is_ordinary(each) else each for each in parts)


def _is_ordinary(word: str) -> bool:
    return word.isalpha() and len(word) <= MAX_ORDINARY_LETTERS and word[1:] == word[1:].lower()


def _texts_of(message: StoredMessage) -> Iterator[str]:
    yield from _texts_in([value for name, value in vars(message).items() if not name.startswith("_")])
    if message._rendered is not None:
        yield from _texts_in(email.message_from_bytes(message._rendered, policy=email.policy.default))


def _texts_in(value: Any) -> Iterator[str]:
    match value:
        case str() | int() | UUID():  # A provider's template may get a code as a number.
            yield str(value)
        case dict():
            yield from _texts_in(list(value.values()))
        case list() | tuple():
            for each in value:
                yield from _texts_in(each)
        case email.message.Message():
            for part in value.walk():
                # Any header is decoded like a subject, because the parsers of the others may raise.
                yield from (email.policy.default.header_fetch_parse("Subject", str(raw)) for _, raw in part.raw_items())
                if part.get_content_maintype() == "text":
                    content: Any = part.get_payload(decode=True)
                    yield content.decode(errors="replace")


def _places_of_pieces(text: str, domains: set[str]) -> dict[str, list[int]]:
    """Return each run of letters and digits in *text* that could be a quote, with the positions that it takes."""
    compared = DOMAIN.sub(lambda name: "." * len(name[0]) if name[0].casefold() in domains else name[0], text)
    found = [(letter, part) for part in REPLY_PART.finditer(compared) for letter in _letters_of(part)]
    letters = "".join(letter for letter, _part in found)
    places = defaultdict[str, list[int]](list)
    for size in range(MIN_WORD_CHARS, PIECE_CHARS + 1):
        for start in range(len(letters) - size + 1):
            parts = (part for _letter, part in found[start : start + size])
            places[letters[start : start + size]] += (at for part in parts for at in range(*part.span()))
    return places


def _places_of_paths(text: str, sites: set[str]) -> list[int]:
    """Return the positions of the letters in links to *sites*, where even an ordinary word may be a token."""
    text = re.sub("(?i)%2F", "///", text)  # The link may be a parameter of another. This keeps the positions.
    links = (each for each in LINK.finditer(text) if each["site"].casefold() in sites)
    return [at for each in links for at in range(*each.span("path")) if text[at].isalnum()]


def _letters_of(part: re.Match[str]) -> Iterable[str]:
    if escaped := part["bytes"]:
        text = unquote(escaped.replace("\\x", "%"))
    elif code_point := part["code_point"]:
        text = chr(int(code_point, 16))
    else:
        text = part["character"] or ""
    return filter(str.isalnum, text.casefold())


def _masked(text: str, places: list[list[int]]) -> str:
    hidden = set[int]().union(*places, *(range(*each.span()) for each in BASE64_HEADER.finditer(text)))
    return "".join("*" if position in hidden else character for position, character in enumerate(text))
