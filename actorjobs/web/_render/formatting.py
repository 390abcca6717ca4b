"""Format times, numbers and JSON for display."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from typing import Final

import orjson
from markupsafe import Markup, escape

from actorjobs._admin.diagnostics.explain import format_duration
from actorjobs._model.cron import load_zone
from actorjobs._support import text as support
from actorjobs.errors import InvalidOption

MAX_LINE_LENGTH: Final = 300
HALF_YEAR_DAYS: Final = 180
_UTC_TIMESTAMP = re.compile(r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC")


def parse_time_zone(name: str) -> tzinfo:
    """Return the named time zone, or UTC if it is unknown."""
    with suppress(InvalidOption):
        return load_zone(name)
    return UTC


def format_relative_time(at: datetime | None, now: datetime) -> str:
    """Format a time as `3 min ago` or `in 3 min`."""
    if at is None:
        return ""
    seconds = (now - at).total_seconds()
    return f"{format_duration(seconds)} ago" if seconds >= 0 else f"in {format_duration(-seconds)}"


def format_clock(at: datetime, now: datetime, zone: tzinfo, *, short: bool = False) -> str:
    """Format a time, with the date unless it is today. `short` omits the seconds."""
    local = at.astimezone(zone)
    today = now.astimezone(zone)
    if local.date() == today.date():
        return f"{local:%H:%M}" if short else f"{local:%H:%M:%S}"
    if abs(today - local).days < HALF_YEAR_DAYS:
        return f"{local.day} {local:%b %H:%M}"
    return f"{local.day} {local:%b %Y, %H:%M}"


def format_interval(seconds: float) -> str:
    """Format an interval exactly, in the largest unit that divides it."""
    size, unit = next((pair for pair in ((86400, "d"), (3600, "h"), (60, "min")) if seconds % pair[0] == 0), (1, "s"))
    return f"{seconds / size:.10g} {unit}"


def format_timestamp(at: datetime, zone: tzinfo) -> str:
    """Format a full timestamp, such as `Wed 23 Dec 2026, 14:32:18.204 CET`."""
    local = at.astimezone(zone)
    return f"{local:%a} {local.day} {local:%b %Y, %H:%M:%S.%f}"[:-3] + f" {local:%Z}"


def localize_times(text: str, now: datetime, zone: tzinfo) -> str:
    """Convert the UTC timestamps in a message to the given time zone."""

    def localize(match: re.Match[str]) -> str:
        with suppress(ValueError):  # An application's error message can contain an invalid date.
            return format_clock(datetime.fromisoformat(f"{match[1]}+00:00"), now, zone)
        return match[0]

    return _UTC_TIMESTAMP.sub(localize, text)


def format_count(number: float) -> str:
    """Format a number with narrow spaces as thousands separators."""
    return f"{number:,.0f}".replace(",", "\N{NARROW NO-BREAK SPACE}")


def format_slot_usage(running: int, slots: int) -> str:
    """Format the usage of slots, such as `1 of 2`. Runs in progress outlast a reduction in slots."""
    if running > slots:
        return f"{format_count(running)} running, {plural(slots, 'slot')}"
    return f"{format_count(running)} of {format_count(slots)}"


def format_json(value: object) -> str:
    """Format a value as indented JSON. Integers keep all their digits."""
    return orjson.dumps(value, default=str, option=orjson.OPT_INDENT_2).decode()


def format_json_line(value: object) -> str:
    """Format a value as a single line of JSON, truncated if it is long."""
    text = orjson.dumps(value, default=str).decode()
    return support.truncate(text, MAX_LINE_LENGTH)


def highlight(text: str, terms: Iterable[str]) -> Markup:
    """Escape the text and wrap each case-insensitive match of a term in `<mark>`."""
    patterns = [re.escape(term) for term in terms if term]
    if not patterns:
        return escape(text)
    parts = re.split(f"({'|'.join(patterns)})", text, flags=re.IGNORECASE)
    # With a capturing group, re.split puts the matches at the odd indexes.
    return Markup("").join(
        Markup("<mark>{}</mark>").format(part) if index % 2 else part for index, part in enumerate(parts)
    )


def plural(number: int, noun: str) -> str:
    """Return `1 run` or `2 runs`, with the number formatted by `format_count`."""
    return support.plural(number, noun, format_count)
