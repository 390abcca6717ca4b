"""Times, durations and numbers as people read them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from typing import Any, Final, cast

import orjson
from markupsafe import Markup, escape

from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._model.cron import load_zone
from actorjobs._support import text as support
from actorjobs.errors import InvalidOption

LONGEST_LINE: Final = 300
HALF_A_YEAR: Final = 180
"""Days."""
_TIME = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC")


def parse_time_zone(name: str) -> tzinfo:
    """The time zone that a browser names. UTC for one that is not known here."""
    with suppress(InvalidOption):
        return load_zone(name)
    return UTC


def ago(at: datetime | None, now: datetime) -> str:
    """How long ago, or how long from now."""
    if at is None:
        return ""
    seconds = (now - at).total_seconds()
    return f"{format_duration(seconds)} ago" if seconds >= 0 else f"in {format_duration(-seconds)}"


def clock(at: datetime, now: datetime, zone: tzinfo, *, short: bool = False) -> str:
    """The time of today, or the day with its time. Without seconds if it `short`."""
    here, today = at.astimezone(zone), now.astimezone(zone)
    if here.date() == today.date():
        return f"{here:%H:%M}" if short else f"{here:%H:%M:%S}"
    return f"{here.day} {here:%b %H:%M}" if abs(today - here).days < HALF_A_YEAR else f"{here.day} {here:%b %Y}"


def moment(at: datetime, zone: tzinfo) -> str:
    """The exact time, as in `Wed 23 Dec 2026, 14:32:18.204 CET`."""
    here = at.astimezone(zone)
    return f"{here:%a} {here.day} {here:%b %Y, %H:%M:%S.%f}"[:-3] + f" {here:%Z}"


def localized(words: str, now: datetime, zone: tzinfo) -> str:
    """A sentence of ours, with the times in it as people read them here."""

    def here(found: re.Match[str]) -> str:
        with suppress(ValueError):  # an error of the application may have any digits in it
            return clock(datetime.fromisoformat(f"{found[1]}+00:00"), now, zone)
        return found[0]

    return _TIME.sub(here, words)


def count(number: float) -> str:
    """A number with spaces between thousands."""
    return f"{number:,.0f}".replace(",", "\N{NARROW NO-BREAK SPACE}")


def json_text(value: object) -> str:
    """JSON with indentation. Integers keep all their digits."""
    return orjson.dumps(value, default=str, option=orjson.OPT_INDENT_2).decode()


def json_line(value: object) -> str:
    """JSON on one line, and not too much of it."""
    text = orjson.dumps(value, default=str).decode()
    return text if len(text) <= LONGEST_LINE else text[:LONGEST_LINE] + "…"


def beginning(value: Any, characters: int) -> Any:
    """A JSON value without most of what follows after so many characters of text, so that no page has to look at all
    of a large one."""
    return _cut(value, [characters])


def _cut(value: Any, left: list[int]) -> Any:
    left[0] -= 1
    if isinstance(value, str):
        part = value[: max(left[0], 0)]
        left[0] -= len(part)
        return part
    if isinstance(value, Mapping):
        kept: dict[str, Any] = {}
        for name, item in cast("Mapping[str, Any]", value).items():
            if left[0] <= 0:
                break
            left[0] -= len(name)
            kept[name] = _cut(item, left)
        return kept
    if isinstance(value, list):
        items: list[Any] = []
        for item in value:  # pyright: ignore[reportUnknownVariableType]
            if left[0] <= 0:
                break
            items.append(_cut(item, left))
        return items
    return value


def marked(text: str, words: Iterable[str]) -> Markup:
    """The text with these words marked, in any case of their letters."""
    found = [re.escape(word) for word in words if word]
    if not found:
        return escape(text)
    parts = re.split(f"({'|'.join(found)})", text, flags=re.IGNORECASE)
    # Every second part is a word.
    return Markup("").join(Markup("<mark>{}</mark>").format(one) if at % 2 else one for at, one in enumerate(parts))


def spelled(number: int) -> str:
    """A small number as a word."""
    words = ("No", "One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine", "Ten")
    return words[number] if number < len(words) else count(number)


def plural(number: int, thing: str) -> str:
    """Return `1 run` or `2 runs`, with the number formatted by `count`."""
    return support.plural(number, thing, count)
