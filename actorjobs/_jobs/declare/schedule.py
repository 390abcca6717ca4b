"""Schedule declarations and the envelopes of their runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, Final, Protocol, cast, overload
from zoneinfo import ZoneInfo

from pydantic import BaseModel
from typing_extensions import TypeVar

from actorjobs._jobs.declare.classes import Job
from actorjobs._jobs.dispatch.request import ArgsDispatchable, Dispatchable
from actorjobs._jobs.options.spec import check_schedule_name
from actorjobs._jobs.options.unique import may_replace
from actorjobs._model.run import Envelope, new_id, new_traceparent, without_job_delay
from actorjobs._model.timing import Misfire, Overlap, Timing
from actorjobs._support.clock import Duration
from actorjobs.errors import InvalidOption, describe

P = TypeVar("P", bound=BaseModel)

_CLEARED_FIELDS: Final[dict[str, Any]] = {"traceparent": None, "baggage": None, "parent": None}
"""The fields that a run normally inherits. They are cleared for scheduled runs."""

envelope_adapters: dict[type, Callable[[Any, Mapping[str, Any]], Envelope]] = {}
"""Adapters that build an envelope from another framework's task, by task type."""


class DjangoTask(Protocol):
    """A task from `django.tasks`, which `Schedule` accepts as a job."""

    @property
    def module_path(self) -> str:
        """The dotted import path of the task's function."""
        ...


class Schedule:
    """A recurring job, triggered by a cron expression or a fixed interval.

    Pass schedules to `Runtime(schedules=[...])`. Each scheduled time, or tick, creates
    at most one run, however many workers are running. In the handler,
    `ctx.meta["schedule"]` is the schedule's name and `ctx.meta["tick"]` is the
    scheduled time in the schedule's time zone, as an ISO 8601 string such as
    `"2030-02-01T00:00:00+01:00"`. See docs/jobs/cron.md.

    Attributes:
        name: The schedule's name.
        timing: The validated timing options.
        envelope: The template for the schedule's runs.

    Example:
        ```python
        daily = aj.Schedule(
            "reports:daily",
            job=build_report,
            payload=Report(kind="sales"),
            cron="0 7 * * *",
            tz="Europe/Berlin",
        )
        runtime = aj.Runtime(jobs=[build_report], schedules=[daily])
        ```
    """

    @overload
    def __init__(
        self,
        name: str,
        *,
        job: Dispatchable[P, Any] | type[Job[P, Any, Any]],
        payload: P,
        cron: str | None = ...,
        every: Duration | None = ...,
        tz: str | ZoneInfo = ...,
        misfire: Misfire = ...,
        overlap: Overlap = ...,
        jitter: Duration = ...,
        start_at: datetime | None = ...,
        end_at: datetime | None = ...,
    ) -> None: ...

    @overload
    def __init__(
        self,
        name: str,
        *,
        job: ArgsDispatchable[..., Any] | Envelope | DjangoTask,
        payload: Mapping[str, Any] | None = ...,
        cron: str | None = ...,
        every: Duration | None = ...,
        tz: str | ZoneInfo = ...,
        misfire: Misfire = ...,
        overlap: Overlap = ...,
        jitter: Duration = ...,
        start_at: datetime | None = ...,
        end_at: datetime | None = ...,
    ) -> None: ...

    def __init__(
        self,
        name: str,
        *,
        job: Any,
        payload: Any = None,
        cron: str | None = None,
        every: Duration | None = None,
        tz: str | ZoneInfo = "UTC",
        misfire: Misfire = "one",
        overlap: Overlap = "allow",
        jitter: Duration = 0.0,
        start_at: datetime | None = None,
        end_at: datetime | None = None,
    ) -> None:
        """Create a schedule. Pass exactly one of `cron` and `every`.

        Args:
            name: A unique name, with the same format as a job name.
            job: A job, a job with preset options such as `job.options(priority=9)`, a
                Django task, or an envelope.
            payload: The payload of every run. For a job with plain parameters or a
                Django task, pass a mapping of keyword arguments. Omit it for an
                envelope.
            cron: A five-field cron expression, or a macro such as `"@daily"`. Daylight
                saving time is handled as in Debian's cron.
            every: The interval, in seconds or as a `timedelta`, from 1 second to 365
                days. Intervals are aligned to `start_at`, or else to the Unix epoch, so
                that `every=3600` runs on the hour.
            tz: The IANA time zone in which `cron` is evaluated and ticks are reported.
            misfire: The policy for ticks that are more than a minute late. `"one"`
                creates a single run for all of them, `"all"` creates one run per tick
                (up to 100), and `"skip"` creates no runs.
            overlap: The policy for a tick whose previous run has not finished.
                `"allow"` creates another run, `"skip"` skips the tick, `"queue"` waits
                for the previous run, and `"cancel_running"` cancels the previous run.
                Except with `"allow"`, a failed tick can be retried or replayed only
                while the schedule has no unfinished run, and then counts as the
                previous run.
            jitter: The maximum pseudorandom delay added to each run, in seconds or as a
                `timedelta`, up to one day.
            start_at: The inclusive lower bound of the ticks, as an aware datetime. A
                start in the past causes no catch-up.
            end_at: The exclusive upper bound of the ticks, as an aware datetime that is
                later than `start_at`. It may be in the past. After the end, a tick that
                is more than a minute late is missed, regardless of `misfire`.

        Raises:
            InvalidOption: An argument is invalid, or the job sets `idempotency_key`,
                `run_at`, or `Unique(on_conflict="replace")`.
            PayloadInvalid: The payload does not match the job.
        """
        self.name = check_schedule_name(name)
        self.timing = Timing(
            cron=cron,
            every=every,
            tz=tz,
            misfire=misfire,
            overlap=overlap,
            jitter=jitter,
            start_at=start_at,
            end_at=end_at,
        )
        self.envelope = without_job_delay(_build_envelope(job, payload)).model_copy(update=_CLEARED_FIELDS)
        if self.envelope.idempotency_key is not None or self.envelope.run_at is not None:
            raise InvalidOption(
                "A schedule sets the idempotency key and start time of its runs. Remove idempotency_key= and run_at=."
            )
        if may_replace(self.envelope):
            raise InvalidOption("Unique(on_conflict='replace') cannot be used with a schedule. Use overlap= instead.")

    def __repr__(self) -> str:
        return f"<schedule {self.name!r} of {self.envelope.job!r}>"


def _build_envelope(job: Any, payload: Any) -> Envelope:
    if isinstance(job, Envelope):
        if payload is not None:
            raise InvalidOption("The envelope already has a payload. Remove payload=.")
        return job
    adapter = next((make for kind, make in envelope_adapters.items() if isinstance(job, kind)), None)
    if adapter or isinstance(job, ArgsDispatchable):
        if payload is not None and not isinstance(payload, Mapping):
            raise InvalidOption("This job takes plain parameters, so payload= must map their names to values.")
        arguments = cast("Mapping[str, Any]", payload or {})
        return adapter(job, arguments) if adapter else cast("ArgsDispatchable[..., Any]", job).envelope(**arguments)
    if isinstance(job, Dispatchable) or (isinstance(job, type) and issubclass(job, Job)):
        return cast("Dispatchable[Any, Any]", job).envelope(payload)
    raise InvalidOption(f"job= must be a job or an envelope, got {describe(cast('object', job))}.")


def envelope_for_tick(tick: datetime, name: str, timing: Timing, envelope: Envelope) -> Envelope:
    """Build the envelope for one tick of a schedule, with a new trace."""
    run_at = _compute_run_at(tick, name, timing, envelope)
    # Without `run_at`, `expires_in` would count from the creation of the run.
    needs_run_at = run_at > tick or envelope.expires_in is not None
    changes = {
        "id": new_id(),
        "traceparent": new_traceparent(),
        "idempotency_key": _format_key(name, tick),
        "on_failed_key": "return",
        "delay": None,
        "run_at": run_at if needs_run_at else None,
    }
    return stamp_envelope(envelope, name, tick, timing.tz).model_copy(update=changes)


def stamp_envelope(envelope: Envelope, name: str, at: datetime, tz: str) -> Envelope:
    """Add the schedule's name and the time of a tick or a manual run to an envelope."""
    local_time = at.astimezone(ZoneInfo(tz))
    changes = {"meta": {**envelope.meta, "schedule": name, "tick": local_time.isoformat()}}
    if envelope.unique is not None:
        # The uniqueness period follows the tick's local wall-clock time, regardless of when the run is created.
        wall_clock = local_time.replace(tzinfo=UTC)
        changes["unique"] = {**envelope.unique, "at": wall_clock.timestamp()}
    return envelope.model_copy(update=changes)


def is_tick_expired(tick: datetime, name: str, timing: Timing, envelope: Envelope, now: datetime) -> bool:
    """Return whether a tick's run would already have expired if it were created now."""
    if envelope.expires_in is None:
        return False
    return _compute_run_at(tick, name, timing, envelope) + timedelta(seconds=envelope.expires_in) <= now


def _compute_run_at(tick: datetime, name: str, timing: Timing, envelope: Envelope) -> datetime:
    """Return the time at which a tick's run is due, including its delay and jitter."""
    delay = envelope.delay or 0.0
    if timing.jitter:
        delay += timing.jitter * int.from_bytes(sha256(_format_key(name, tick).encode()).digest()[:4]) / 2**32
    return tick + timedelta(seconds=delay)


def _format_key(name: str, tick: datetime) -> str:
    """Return an idempotency key that is the same on every host, so a tick never creates two runs."""
    return f"{name}@{tick.isoformat()}"
