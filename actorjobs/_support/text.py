"""Helpers for formatting messages."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from difflib import get_close_matches

_MAX_NAME_LENGTH = 255
"""The length of the longest valid name or key."""
# `str.isprintable()` also rejects ordinary text, such as ideographic spaces and Persian non-joiners.
_CONTROLS = r"\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff"
_CONTROL = re.compile(f"[{_CONTROLS}]")
_UNPRINTABLE = re.compile(rf"[{_CONTROLS}\u202a-\u202e\u2066-\u2069]")
"""The control characters, and the bidirectional controls that would reorder the rest of a line."""


def plural(number: int, noun: str, format_number: Callable[[int], str] = str) -> str:
    """Return the number followed by the noun: `1 run`, `2 runs`, `3 retries`."""
    if number != 1:
        if noun.endswith("y") and noun[-2:-1] not in "aeiou":
            noun = f"{noun[:-1]}ies"
        else:
            noun += "es" if noun.endswith(("s", "x", "ch", "sh")) else "s"
    return f"{format_number(number)} {noun}"


def one_line(text: str) -> str:
    """Collapse all whitespace, including line breaks, into single spaces."""
    return " ".join(text.split())


def truncate(text: str, length: int, ellipsis: str = "…") -> str:
    """Keep the first `length` characters, and add the ellipsis if any were cut."""
    return text if len(text) <= length else text[:length] + ellipsis


def has_control_characters(text: str) -> bool:
    """Return `True` if the text has a control character, a line separator, or a lone surrogate."""
    return not text.isprintable() and _CONTROL.search(text) is not None


def blank_unprintable(text: str) -> str:
    """Replace each control character and line break with a space."""
    return _UNPRINTABLE.sub(" ", text)


def escape_unprintable(text: str) -> str:
    """Replace each control character and line break with its escape sequence."""
    if text.isprintable():
        return text
    return _UNPRINTABLE.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def format_attempt_prefix(run_id: object, job: object, attempt: object) -> str:
    """Return the start of a message that identifies its attempt with any formatter."""
    return f"Run {run_id!s} ({job!s}): attempt {attempt!s} "


def quote_name(name: object) -> str:
    """Quote a name that has not been validated, truncating it if it is too long to be valid."""
    return repr(truncate(name, _MAX_NAME_LENGTH, "...") if isinstance(name, str) else name)


def closest_match(name: str, candidates: Iterable[str], cutoff: float = 0.6) -> str | None:
    """Return the candidate most similar to `name`, or `None` if none reaches `cutoff`."""
    matches = get_close_matches(name[:_MAX_NAME_LENGTH], list(candidates), n=1, cutoff=cutoff)
    return matches[0] if matches else None


def find_misspelled(name: str, known_names: Iterable[str]) -> str | None:
    """Return the known name that differs from `name` by about one typo, if any."""
    # A different first letter makes another word, such as "headline" or "entries".
    candidates = [known for known in known_names if known[:1] == name[:1]]
    # In a short name, two swapped letters lower the similarity too much.
    transposed = next((known for known in candidates if sorted(known) == sorted(name)), None)
    return transposed or closest_match(name, candidates, cutoff=0.85)


def did_you_mean(name: str, candidates: Iterable[str], cutoff: float = 0.6) -> str:
    """Return `" Did you mean 'x'?"` to append to a full sentence, or `""`."""
    match = closest_match(name, candidates, cutoff)
    return "" if match is None else f" Did you mean {match!r}?"
