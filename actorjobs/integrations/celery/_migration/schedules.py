"""Generate schedules from the entries of `beat_schedule`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from celery.schedules import crontab, maybe_schedule, schedule

from actorjobs._compat.celery import get_cron_field
from actorjobs._model.cron import Cron
from actorjobs._support.clock import MAX_DURATION
from actorjobs.errors import InvalidOption
from actorjobs.integrations.celery._migration.notes import Kind, Note
from actorjobs.integrations.celery._migration.tasks import get_broker
from actorjobs.integrations.celery._migration.text import INDENT, literal, quote
from actorjobs.integrations.celery._names import job_name, queue_name
from actorjobs.integrations.celery._tasks.arguments import get_signature
from actorjobs.integrations.celery._transport.message import run_priority, time_limit

_MAX_NAME_LENGTH: Final = 128
_ENTRY_KEYS: Final = {
    "name",
    "task",
    "schedule",
    "args",
    "kwargs",
    "options",
    "relative",
    "last_run_at",
    "total_run_count",
}
"""The keys that Celery's own scheduler accepts in a beat entry."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratedSchedule:
    """A generated schedule, whose `queue` is `None` if it uses the job's queue."""

    source: str
    queue: str | None


def choose_schedule_names(entries: Mapping[str, Any]) -> dict[str, str]:
    """Choose a valid, unique schedule name for each beat entry, whose key is free text."""
    names: dict[str, str] = {}
    # A key that is already a valid name comes first, so that it is never numbered.
    for key in sorted(entries, key=lambda key: (_to_name(key) != key, key)):
        stem = _to_name(key) or _to_name(entries[key]["task"])
        name = stem
        number = 1
        while name in names.values():
            number += 1
            suffix = f"-{number}"
            name = stem[: _MAX_NAME_LENGTH - len(suffix)] + suffix
        names[key] = name
    return names


def _to_name(text: str) -> str:
    return job_name(text)[:_MAX_NAME_LENGTH].rstrip("-")


def write_schedule(name: str, entry: Mapping[str, Any], task: Any, job: str, note: Note) -> GeneratedSchedule | None:
    """Generate the schedule for a beat entry, or return `None` if it is unsupported."""
    if unknown := entry.keys() - _ENTRY_KEYS:  # Without such a key, the task might run for the wrong tenant.
        keys = ", ".join(sorted(unknown))
        note(Kind.OMITTED, f"The schedule has keys of a custom scheduler ({keys}). Define it with schedules=.")
        return None
    timing = _timing(maybe_schedule(entry["schedule"]), str(task.app.timezone), note)
    if timing is None:
        return None
    args = list(entry.get("args") or ())
    kwargs = dict(entry.get("kwargs") or {})
    try:
        get_signature(task).bind(*args, **kwargs)
    except TypeError as error:
        note(Kind.OMITTED, f"The schedule's arguments do not match its task: {error}.")
        return None
    if literal([args, kwargs]) is None:
        note(Kind.OMITTED, "The schedule's arguments are not literals.")
        return None
    options = _options(entry.get("options") or {}, get_broker(task.app), note)
    text = ", ".join(f"{option}={literal(value)}" for option, value in options.items())
    job += f".options({text})" if options else ""
    arguments = [*map(quote, args), f"**{quote(kwargs)}"] if kwargs else [*map(quote, args)]
    job += f".envelope({', '.join(arguments)})" if arguments else ""
    lines = [quote(name), f"job={job}", *timing]
    source = "aj.Schedule(\n" + "".join(f"{INDENT}{line},\n" for line in lines) + ")"
    return GeneratedSchedule(source=source, queue=options.get("queue"))


def _options(celery_options: Mapping[str, Any], broker: str, note: Note) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for name, value in celery_options.items():
        match name:
            case "queue":
                options["queue"] = queue_name(value)
            case "priority":
                options["priority"] = run_priority(value, broker)
            case "headers" | "argsrepr" | "kwargsrepr":
                metadata = options.setdefault("meta", {"celery": {}})["celery"]
                metadata[name] = value
            case "time_limit" | "soft_time_limit" if not value:
                pass
            case "time_limit":
                options["timeout"] = time_limit(value)
            case "expires" if isinstance(value, int | float):
                options["expires_in"] = min(value, MAX_DURATION)
            case _:
                note(Kind.OMITTED, f"The schedule option {name} is not supported.")
    return options


def _timing(when: Any, tz: str, note: Note) -> list[str] | None:
    if isinstance(when, crontab):
        return _cron(when, tz, note)
    every: Any = getattr(when, "run_every", None)
    if type(when) is schedule and every.total_seconds() >= 1:
        return [f"every={every.total_seconds():g}"]
    note(Kind.OMITTED, f"The schedule has unsupported timing: {type(when).__name__}.")
    return None


def _cron(when: Any, tz: str, note: Note) -> list[str] | None:
    fields = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")
    written = {name: get_cron_field(when, name).replace(" ", "") for name in fields}
    if not (written["day_of_month"].startswith("*") or written["day_of_week"].startswith("*")):
        note(
            Kind.OMITTED,
            "Celery requires both the day of the month and the weekday to match, but cron requires only one.",
        )
        return None
    # Celery accepts collections and some syntax that cron does not, so fall back to
    # listing the values.
    listed = {name: ",".join(map(str, sorted(getattr(when, name)))) for name in fields if written[name][:1] != "*"}
    for texts in (written, written | listed):
        expression = " ".join(texts.values())
        with suppress(InvalidOption):
            Cron(expression, tz)
            return [f'cron="{expression}"', *([] if tz == "UTC" else [f'tz="{tz}"'])]
    note(Kind.OMITTED, f"{when!r} cannot be written as a cron expression.")
    return None
