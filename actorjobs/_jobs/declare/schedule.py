"""Schedules as applications write them: a job with its payload, and when to run it."""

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
from actorjobs._model.run import Envelope, new_id, new_traceparent
from actorjobs._model.timing import Misfire, Overlap, Timing
from actorjobs._support.clock import Duration
from actorjobs.errors import InvalidOption, describe

P = TypeVar("P", bound=BaseModel)

_OF_ONE_RUN: Final[dict[str, Any]] = {"traceparent": None, "baggage": None, "parent": None}
"""What a run takes from the code that dispatches it. The runs of a schedule are not dispatched there."""

foreign_envelopes: dict[type, Callable[[Any, Mapping[str, Any]], Envelope]] = {}
"""What makes a run, with arguments by name, of a job that another framework has made, by its type."""


class DjangoTask(Protocol):
    """A task of `django.tasks`."""

    @property
    def module_path(self) -> str: ...


class Schedule:
    """Runs a job again and again: at the times of a cron expression, or `every` so often."""

    @overload
    def __init__(
        self,
        name: str,
        *,
        job: Dispatchable[P, Any] | type[Job[P, Any, Any]],
        payload: P,
        cron: str | None = ...,
        every: Duration | None = ...,
        tz: str = ...,
        misfire: Misfire = ...,
        overlap: Overlap = ...,
        jitter: Duration = ...,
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
        tz: str = ...,
        misfire: Misfire = ...,
        overlap: Overlap = ...,
        jitter: Duration = ...,
    ) -> None: ...

    def __init__(
        self,
        name: str,
        *,
        job: Any,
        payload: Any = None,
        cron: str | None = None,
        every: Duration | None = None,
        tz: str = "UTC",
        misfire: Misfire = "one",
        overlap: Overlap = "allow",
        jitter: Duration = 0.0,
    ) -> None:
        """`job` may have options: `job.options(priority=9)`. For a job with plain parameters, or a task of
        Django's, `payload` maps their names to values. An envelope of the job will do, too, without a payload.

        `cron` is read in the time zone `tz`. `misfire`: ticks that were missed by over a minute make one run together
        ("one"), one each ("all", at most 100) or none ("skip"). `overlap`: while the last run is not over, a tick makes
        another ("allow"), makes none ("skip"), waits for its end ("queue") or cancels it ("cancel_running"). `jitter`
        delays each run by up to so many seconds.

        `InvalidOption` or `PayloadInvalid` for what cannot work.
        """
        self.name = check_schedule_name(name)
        self.timing = Timing(cron=cron, every=every, tz=tz, misfire=misfire, overlap=overlap, jitter=jitter)
        self.envelope = _envelope(job, payload).model_copy(update=_OF_ONE_RUN)
        if self.envelope.idempotency_key is not None or self.envelope.run_at is not None:
            raise InvalidOption(
                "a schedule sets the key and the time of its runs: leave out idempotency_key and run_at"
            )
        if (self.envelope.unique or {}).get("on_conflict") == "replace":
            raise InvalidOption("Unique(on_conflict='replace') does not go with a schedule: use overlap=")

    def __repr__(self) -> str:
        return f"<schedule {self.name!r} of {self.envelope.job!r}>"


def _envelope(job: Any, payload: Any) -> Envelope:
    if isinstance(job, Envelope):
        if payload is not None:
            raise InvalidOption("the envelope has a payload already: leave out payload=")
        return job
    foreign = next((make for kind, make in foreign_envelopes.items() if isinstance(job, kind)), None)
    if foreign or isinstance(job, ArgsDispatchable):
        if payload is not None and not isinstance(payload, Mapping):
            raise InvalidOption("this job takes plain parameters: payload= maps their names to values")
        arguments = cast("Mapping[str, Any]", payload or {})
        return foreign(job, arguments) if foreign else cast("ArgsDispatchable[..., Any]", job).envelope(**arguments)
    if isinstance(job, Dispatchable) or (isinstance(job, type) and issubclass(job, Job)):
        return cast("Dispatchable[Any, Any]", job).envelope(payload)
    raise InvalidOption(f"job= takes a job or an envelope, not {describe(cast('object', job))}")


def envelope_for_tick(tick: datetime, name: str, timing: Timing, envelope: Envelope) -> Envelope:
    """The run that a schedule makes for its tick at this nominal time, with a trace of its own. Its key is the same on
    every host, so that no tick makes two runs."""
    key = f"{name}@{tick.isoformat()}"
    delay = envelope.delay or 0.0
    if timing.jitter:
        delay += timing.jitter * int.from_bytes(sha256(key.encode()).digest()[:4]) / 2**32
    changes = {
        "id": new_id(),
        "traceparent": new_traceparent(),
        "idempotency_key": key,
        "on_failed_key": "return",
        "meta": {**envelope.meta, **schedule_meta(name, tick)},
        "delay": None,
        "run_at": tick + timedelta(seconds=delay) if delay else None,
    }
    if envelope.unique is not None:
        # Its period is that in which the tick lies by its own clock, whenever the run is made.
        by_clock = tick.astimezone(ZoneInfo(timing.tz)).replace(tzinfo=UTC)
        changes["unique"] = {**envelope.unique, "at": by_clock.timestamp()}
    return envelope.model_copy(update=changes)


def schedule_meta(name: str, tick: datetime) -> dict[str, str]:
    """What `ctx.meta` says of the schedule that made a run: its name and the nominal time."""
    return {"schedule": name, "tick": tick.isoformat()}
