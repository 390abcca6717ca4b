"""Cron expressions on the wall clock of a time zone, with the rules of Debian's cron where that clock changes.

cronsim finds the times on a clock that never changes. What a change does to them is decided here: see
`docs/schedules.md`.
"""

from __future__ import annotations

import re
import zoneinfo
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from pathlib import Path
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from actorjobs.errors import InvalidOption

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
"""The fields in order, with the longest step of each."""
_ALLOWED: Final = "numbers, names, lists, steps like */5, and ranges that go up"
_LONGEST: Final = 255
_ZONE: Final = re.compile(r"[A-Z][A-Za-z0-9_+-]*(/[A-Za-z0-9_+-]+)*")
"""Names of the IANA. A host may have files beside them that others do not have."""
_SECOND: Final = timedelta(seconds=1)
_DAY: Final = timedelta(days=1)
_LONG_AGO: Final = datetime(2000, 1, 1, tzinfo=UTC)


class Cron:
    """A cron expression with five fields, or `@daily` and its like, and the time zone that it is read in."""

    def __init__(self, expression: str, tz: str = "UTC") -> None:
        """`InvalidOption` for an expression that is wrong, never fires or does not mean what it seems to say."""
        self.expression = expression
        self.tz = tz
        self._fields = _checked(expression)
        self._zone = load_zone(tz)
        self._is_interval = any(field.startswith("*") for field in self._fields.split()[:2])
        self.next_after(_LONG_AGO)

    def next_after(self, moment: datetime) -> datetime:
        """The first tick later than `moment`, in UTC. `InvalidOption` if there is none within 50 years."""
        try:
            return next(self.ticks_after(moment))
        except (StopIteration, OverflowError):
            raise InvalidOption(f"cron={self.expression!r} never fires after {moment:%Y-%m-%d}") from None

    def ticks_after(self, moment: datetime) -> Iterator[datetime]:
        """All ticks later than `moment`, in UTC."""
        now = moment.astimezone(UTC).replace(microsecond=0)
        return self._interval_ticks(now) if self._is_interval else self._fixed_ticks(now)

    def _fixed_ticks(self, now: datetime) -> Iterator[datetime]:
        """A time that happens twice counts once. One that is skipped counts at the first minute after the change."""
        for time in self._times_after(self._wall_clock(now)):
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
        """Between two changes the wall clock runs evenly. So go from one change to the next."""
        change: datetime | None = now + _SECOND
        while change is not None:
            begin, change = change, None
            offset = self._offset(begin)
            for time in self._times_after((begin - _SECOND + offset).replace(tzinfo=None)):
                tick = time.replace(tzinfo=UTC) - offset
                change = self._first_change(begin, tick)
                if change is not None:
                    break
                yield tick
                begin = tick

    def _first_change(self, begin: datetime, end: datetime) -> datetime | None:
        """The first instant after `begin`, up to `end`, with another offset from UTC."""
        offset = self._offset(begin)
        while begin < end:
            later = min(begin + _DAY, end)
            if self._offset(later) != offset:
                while later - begin > _SECOND:
                    middle = begin + (later - begin) // 2
                    middle = middle.replace(microsecond=0)
                    begin, later = (middle, later) if self._offset(middle) == offset else (begin, middle)
                return later
            begin = later
        return None

    def _times_after(self, time: datetime) -> Iterator[datetime]:
        return CronSim(self._fields, time)

    def _wall_clock(self, instant: datetime) -> datetime:
        return instant.astimezone(self._zone).replace(tzinfo=None, fold=0)

    def _offset(self, instant: datetime) -> timedelta:
        return instant.astimezone(self._zone).utcoffset() or timedelta()

    def __repr__(self) -> str:
        return f"Cron({self.expression!r}, {self.tz!r})"


def _checked(expression: object) -> str:
    """The five fields, in capitals."""
    if not isinstance(expression, str) or len(expression) > _LONGEST:
        raise InvalidOption(f"cron= takes a string of at most {_LONGEST} characters, as in cron='0 7 * * *'")
    if not all(" " <= character <= "~" or character == "\t" for character in expression):
        raise InvalidOption(f"cron={expression!a} has a line break or a character that is not ASCII")
    text = _MACROS.get(expression.strip(), expression).upper()
    if text.lstrip().startswith("@"):
        raise InvalidOption(f"cron={expression!r} is not known: {', '.join(_MACROS)}; every=timedelta(...) for others")
    fields = text.split()
    if len(fields) != len(_FIELDS):
        raise InvalidOption(f"cron={expression!r} has {len(fields)} fields and not five: {', '.join(_FIELDS)}")
    for field, (name, longest) in zip(fields, _FIELDS.items(), strict=True):
        steps = [int(step) for step in re.findall(r"/(\d+)", field)]
        if any(step > longest for step in steps):
            raise InvalidOption(f"cron={expression!r}: a step of the {name} is at most {longest}; every= has no limit")
    try:
        CronSim(text, _LONG_AGO)
    except CronSimError as error:
        raise InvalidOption(f"cron={expression!r}: {str(error).lower()}, which takes {_ALLOWED}") from None
    return " ".join(fields)


def load_zone(name: object) -> ZoneInfo:
    """The time zone with this name of the IANA. `InvalidOption` if this host does not have it."""
    try:
        if isinstance(name, str) and _ZONE.fullmatch(name):
            return ZoneInfo(name)
    except (LookupError, ValueError, OSError):
        pass
    raise InvalidOption(f"there is no time zone {str(name)[:64]!a}: write it as in tz='Europe/Berlin'") from None


def zone_data_version() -> str | None:
    """The release of the time zone data that this process uses, like 2026f. None if the data does not tell."""
    folders = [*zoneinfo.TZPATH, str(files("tzdata") / "zoneinfo")]
    folder = next(Path(folder) for folder in folders if Path(folder, "UTC").is_file())
    with suppress(OSError), (folder / "tzdata.zi").open(encoding="ascii") as file:
        return file.readline().removeprefix("# version ").strip()
    return None
