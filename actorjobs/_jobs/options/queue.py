"""`Queue`: how a process serves a queue. `Actor`: state that is kept between its runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, cast

from actorjobs._jobs.options.limits import By, Limit, check_by, check_limits
from actorjobs._support.validation import check_integer, check_number, set_fields
from actorjobs.errors import InvalidOption

DEFAULT_CONCURRENCY: Final = 10
MAX_CONCURRENCY: Final = 10_000


class Actor:
    """Base class for state between runs. Set it with `Queue(concurrency=4, actor=Mailer)`; read it with
    `ctx.actor(Mailer)`.

    Each actor of the queue's pool has its own instance, created without arguments, so only one run at a time uses it.
    While `on_start` fails, the queue starts no runs and logs why. An instance is replaced if `is_alive` says no, if a
    handler raises `RestartActor`, and after a run that was canceled or has timed out.
    """

    app: Any = None
    """The application's context, set before `on_start`."""

    start_timeout: float | None = 30.0
    """The seconds that `on_start` may take, or `None` for no limit.

    After the timeout, `on_start` is canceled and retried on a new instance. If it was
    awaiting a thread, the retry waits until the thread's call has returned.
    """

    async def on_start(self) -> None:
        """Open connections and load what takes long to load."""

    async def is_alive(self) -> bool:
        """Whether the next run can use what `on_start` opened. Asked before a run if there was none for a second. If it
        is False, raises an error or takes over five seconds, a new instance performs the run."""
        return True

    async def on_stop(self) -> None:
        """Close what `on_start` opened. Called only if `on_start` succeeded."""


@dataclass(frozen=True, slots=True)
class Queue:
    """How a process serves a queue: `concurrency` is how many runs it performs at once.

    `actor` is a subclass of `Actor` whose instances keep state between runs, such as an open connection.

    `limit` counts for the runs of this queue in all processes together: `Concurrency(50)`, `Rate(10, per=1)`, or a
    list.

    With `fair_by="tenant"`, or a field of the payload, or a function of it, each value gets the same share of the slots
    while its runs wait. `weights={"acme": 3}` gives some of them a larger share; the others have 1.
    """

    concurrency: int = DEFAULT_CONCURRENCY
    actor: type[Actor] | None = None
    limit: Limit | Sequence[Limit] | None = None
    fair_by: By | None = None
    weights: Mapping[str, float] = field(default_factory=dict[str, float])

    def __post_init__(self) -> None:
        check_concurrency(self.concurrency)
        _check_actor(self.actor)
        _ = self.limits
        if self.fair_by is not None:
            set_fields(self, fair_by=check_by(self.fair_by, "fair_by"))
        elif self.weights:
            raise InvalidOption("weights= are those of shares: say fair_by=, too")
        if not isinstance(cast("object", self.weights), Mapping):
            raise InvalidOption("weights= maps shares to numbers, as in weights={'acme': 3}")
        for weight in self.weights.values():
            check_number(weight, "a weight", low=0.01, high=1000)

    @property
    def limits(self) -> tuple[Limit, ...]:
        """`limit` as a tuple, which may be empty."""
        return () if self.limit is None else check_limits(self.limit, "limit")


def _check_actor(value: object) -> None:
    if value is not None and not (isinstance(value, type) and issubclass(value, Actor)):
        raise InvalidOption("actor= must be a class derived from Actor, as in Queue(concurrency=4, actor=Mailer)")
    if value is not None and value.start_timeout is not None:
        check_number(value.start_timeout, f"{value.__name__}.start_timeout", low=0.001, high=86_400)


def check_concurrency(value: object) -> int:
    """A whole number from 1 to 10,000; `InvalidOption` otherwise."""
    return check_integer(value, "concurrency", low=1, high=MAX_CONCURRENCY)
