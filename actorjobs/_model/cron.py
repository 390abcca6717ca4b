"""Evaluate cron expressions in a time zone.

cronsim computes naive wall-clock times. This module maps them to instants, following
Debian cron's rules for daylight saving time (DST). See `docs/jobs/cron.md`.
"""

from __future__ import annotations

import re
import zoneinfo
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from pathlib import Path
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from actorjobs._support.validation import normalize_name
from actorjobs.errors import InvalidOption, describe

_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_FIELDS: Final = {"minute": 60, "hour": 24, "day of month": 31, "month": 12, "day of week": 7}
"""The cron fields in order, each with its maximum step."""
_RANGES: Final = {
    "minute": "minutes from 0 to 59",
    "hour": "hours from 0 to 23",
    "day-of-month": "days from 1 to 31 that exist in the selected months",
    "month": "months from 1 to 12",
    "day-of-week": "days from 0 to 7 (both mean Sunday)",
}
"""The valid values of each field, by the name that cronsim uses in its errors."""
_ALLOWED: Final = "numbers, names, lists, steps such as */5, or ascending ranges"
_MAX_LENGTH: Final = 255
_ZONE: Final = re.compile(r"[A-Z][A-Za-z0-9_+-]*(/[A-Za-z0-9_+-]+)*")
"""The form of an IANA zone name. It excludes host-specific files such as `localtime`."""
_RANGE_TO_SUNDAY: Final = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT|[1-7])-SUN\b")
"""A range such as `SAT-SUN`, which cronsim would reject because it reads `SUN` as 0."""
_SECOND: Final = timedelta(seconds=1)
_DAY: Final = timedelta(days=1)
_LONG_AGO: Final = datetime(2000, 1, 1, tzinfo=UTC)


class Cron:
    """A five-field cron expression or a macro such as `@daily`, with its time zone."""

    def __init__(self, expression: str, tz: str = "UTC") -> None:
        """Parse the expression.

        Raises:
            InvalidOption: The time zone is unknown, or the expression is invalid, never
                fires, or has a step larger than its field.
        """
        self.expression = expression
        self._fields = _normalize(expression)
        self._zone = load_zone(tz)
        self.tz = self._zone.key
        self._is_interval = any(field.startswith("*") for field in self._fields.split()[:2])
        self.next_after(_LONG_AGO)

    def next_after(self, moment: datetime) -> datetime:
        """Return the first tick after `moment`, in UTC.

        Raises:
            InvalidOption: There is no tick within 50 years.
        """
        try:
            return next(self.ticks_after(moment))
        except (StopIteration, OverflowError):
            raise InvalidOption(f"Cron expression {self.expression!r} never fires after {moment:%Y-%m-%d}.") from None

    def ticks_after(self, moment: datetime) -> Iterator[datetime]:
        """Iterate over all ticks after `moment`, in UTC."""
        now = moment.astimezone(UTC).replace(microsecond=0)
        return self._interval_ticks(now) if self._is_interval else self._fixed_ticks(now)

    def _fixed_ticks(self, now: datetime) -> Iterator[datetime]:
        """Yield the ticks of an expression with fixed times of day.

        If a DST change repeats a time, that time fires only once. If the change skips a
        time, that time fires immediately after the change.
        """
        for time in CronSim(self._fields, self._wall_clock(now)):
            if (tick := self._first_instant(time)) > now:
                yield tick
                now = tick

    def _first_instant(self, time: datetime) -> datetime:
        first = time.replace(tzinfo=self._zone).astimezone(UTC)
        if self._wall_clock(first) == time:
            return first
        before_change = time.replace(tzinfo=self._zone, fold=1).astimezone(UTC)
        return self._first_change(before_change, first) or first

    def _interval_ticks(self, now: datetime) -> Iterator[datetime]:
        """Yield the ticks of an expression with a wildcard minute or hour.

        Wall-clock time is linear between two UTC offset changes, so each such period is
        evaluated separately.
        """
        change: datetime | None = now + _SECOND
        while change is not None:
            begin = change
            change = None
            offset = self._offset(begin)
            for time in CronSim(self._fields, (begin - _SECOND + offset).replace(tzinfo=None)):
                tick = time.replace(tzinfo=UTC) - offset
                change = self._first_change(begin, tick)
                if change is not None:
                    break
                yield tick
                begin = tick

    def _first_change(self, begin: datetime, end: datetime) -> datetime | None:
        """Return the first instant in `(begin, end]` at which the UTC offset changes."""
        offset = self._offset(begin)

        def has_changed(seconds: int) -> bool:
            return self._offset(begin + seconds * _SECOND) != offset

        while begin < end:
            later = min(begin + _DAY, end)
            if self._offset(later) != offset:
                seconds = range((later - begin) // _SECOND)
                return begin + _SECOND * bisect_left(seconds, True, key=has_changed)
            begin = later
        return None

    def _wall_clock(self, instant: datetime) -> datetime:
        return instant.astimezone(self._zone).replace(tzinfo=None, fold=0)

    def _offset(self, instant: datetime) -> timedelta:
        return instant.astimezone(self._zone).utcoffset() or timedelta()


def _normalize(expression: object) -> str:
    """Validate an expression and return its five fields in uppercase."""
    if not isinstance(expression, str) or len(expression) > _MAX_LENGTH:
        received = f"{len(expression):,} characters" if isinstance(expression, str) else describe(expression)
        raise InvalidOption(
            f"Expected cron to be a string of at most {_MAX_LENGTH} characters, such as '0 7 * * *', got {received}."
        )
    if not all(" " <= character <= "~" or character == "\t" for character in expression):
        raise InvalidOption(f"Expected cron to be a single line of printable ASCII, got {expression!a}.")
    text = _MACROS.get(expression.strip(), expression).upper()
    if text.lstrip().startswith("@"):
        raise InvalidOption(
            f"Unknown cron macro {expression!r}. Expected one of: {', '.join(_MACROS)}. "
            "For other intervals, use every=timedelta(...)."
        )
    fields = text.split()
    if len(fields) != len(_FIELDS):
        raise InvalidOption(
            f"Expected cron to have {len(_FIELDS)} fields ({', '.join(_FIELDS)}), got {len(fields)} in {expression!r}."
        )
    for field, (name, max_step) in zip(fields, _FIELDS.items(), strict=True):
        steps = [int(step) for step in re.findall(r"/(\d+)", field)]
        if any(step > max_step for step in steps):
            raise InvalidOption(
                f"Expected the step of the {name.replace(' ', '-')} field to be at most {max_step}, "
                f"got {max(steps)} in cron expression {expression!r}. For longer intervals, use every=."
            )
    fields[-1] = _RANGE_TO_SUNDAY.sub(r"\1-7", fields[-1])
    try:
        CronSim(" ".join(fields), _LONG_AGO)
    except CronSimError as error:
        problem = str(error).lower()
        values = _RANGES.get(problem.removeprefix("bad "))
        expected = _ALLOWED if values is None else f"{values}, written as {_ALLOWED}"
        raise InvalidOption(f"Invalid cron expression {expression!r}: {problem}. Expected {expected}.") from None
    return " ".join(fields)


def load_zone(zone: object) -> ZoneInfo:
    """Load a time zone by its IANA name, or by the name of a `ZoneInfo` or `datetime.UTC`.

    Raises:
        InvalidOption: The zone is not available on this host.
    """
    name = str(zone) if isinstance(zone, ZoneInfo) or zone is UTC else normalize_name(zone)
    if isinstance(name, str) and name.upper() == "UTC":
        name = "UTC"
    try:
        if isinstance(name, str) and _ZONE.fullmatch(name):
            return ZoneInfo(name)
    except (LookupError, ValueError, OSError):
        pass
    raise InvalidOption(
        f"Unknown time zone {str(name)[:64]!a}. Use an IANA name, such as tz='Europe/Berlin'."
    ) from None


def zone_data_version() -> str | None:
    """Return the version of the time zone database, such as `2026f`, if known."""
    directories = [*zoneinfo.TZPATH, str(files("tzdata") / "zoneinfo")]
    directory = next(Path(directory) for directory in directories if Path(directory, "UTC").is_file())
    with suppress(OSError), (directory / "tzdata.zi").open(encoding="ascii") as file:
        return file.readline().removeprefix("# version ").strip()
    return None
