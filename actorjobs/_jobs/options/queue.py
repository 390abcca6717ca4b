"""The settings of a queue and its pool of actors."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, cast

from actorjobs._jobs.actor import Actor
from actorjobs._jobs.options.isolation import Isolation, Process, check_isolation
from actorjobs._jobs.options.limits import By, Limit, check_by, check_limits
from actorjobs._jobs.options.spec import check_job_name, check_tenant
from actorjobs._support.validation import Tenant, check_integer, check_number, normalize_tenant, set_fields
from actorjobs.errors import InvalidOption, describe

DEFAULT_CONCURRENCY: Final = 10
MAX_CONCURRENCY: Final = 10_000


@dataclass(frozen=True, slots=True)
class Queue:
    """The settings of a queue, as passed to `Runtime(queues={...})`.

    An invalid value raises `InvalidOption` on construction.

    Attributes:
        concurrency: The number of runs that each worker process performs concurrently,
            from 1 to 10,000. Defaults to 10.
        actor: An `Actor` subclass whose instances keep state between runs.
        limit: A limit, or a list of up to five, that applies to the queue's runs across
            all processes, such as `Concurrency(50)` or `Rate(10, per=1)`.
        fair_by: A selector for fair queueing, such as `"tenant"` for the run's tenant,
            a payload field, or a function of the payload. Each value with waiting runs
            gets an equal share of the slots. Priority takes precedence over fairness.
        weights: The relative share of each `fair_by` value, from 0.01 to 1,000. Values
            that are not listed have a weight of 1. Requires `fair_by`.
        external_jobs: The names of the jobs that may be published to this queue through
            RabbitMQ, by a `Producer` or any other client. Other job messages go to the
            rejected-messages queue. `None` allows all jobs, and an empty list allows
            none. Dispatches through a runtime are not restricted.
        external_tenants: The tenants for which jobs may be published in that way.
            Include `None` in the list to allow jobs without a tenant. By default, all
            tenants are allowed.
        isolation: `"process"` or `Process(...)` to keep each actor in a child process of
            its own, where it starts once and performs all of its runs. The actor class
            and the queue's jobs must be defined at module level.

    Example:
        ```python
        runtime = aj.Runtime(
            jobs=[export],
            queues={"exports": aj.Queue(20, fair_by="tenant", weights={"acme": 3})},
        )
        ```
    """

    concurrency: int = DEFAULT_CONCURRENCY
    actor: type[Actor] | None = None
    limit: Limit | Sequence[Limit] | None = None
    fair_by: By | None = None
    weights: Mapping[Any, float] = field(default_factory=dict[Any, float])
    external_jobs: Collection[str] | None = None
    external_tenants: Collection[Tenant | None] | None = None
    isolation: Isolation | None = None

    def __post_init__(self) -> None:
        set_fields(
            self,
            external_jobs=_check_allowlist(self.external_jobs, "external_jobs", check_job_name),
            external_tenants=_check_allowlist(self.external_tenants, "external_tenants", _check_optional_tenant),
        )
        check_concurrency(self.concurrency)
        _check_actor(self.actor)
        if self.process is not None and self.actor is not None and "<locals>" in self.actor.__qualname__:
            raise InvalidOption(
                "isolation= requires an actor class at the top level of a module, because the child process imports it."
            )
        _ = self.limits
        if self.fair_by is not None:
            set_fields(self, fair_by=check_by(self.fair_by, "fair_by"))
        elif self.weights:
            raise InvalidOption("weights= requires fair_by=.")
        if not isinstance(cast("object", self.weights), Mapping):
            raise InvalidOption("weights= must map fairness keys to numbers, as in weights={'acme': 3}.")
        for weight in self.weights.values():
            check_number(weight, "a weight", low=0.01, high=1000)
        if self.fair_by in ("tenant", ("tenant",)):
            weights = {normalize_tenant(key, "each key of weights"): weight for key, weight in self.weights.items()}
            set_fields(self, weights=weights)

    @property
    def process(self) -> Process | None:
        """The `isolation` option as a `Process`, or `None` if the actors live in the worker."""
        return None if self.isolation is None else check_isolation(self.isolation, "isolation")

    @property
    def limits(self) -> tuple[Limit, ...]:
        """The `limit` option as a tuple, which is empty if the queue has no limits."""
        return () if self.limit is None else check_limits(self.limit, "limit")


def _check_allowlist(value: object, name: str, check: Callable[[object], str | None]) -> frozenset[str | None] | None:
    if value is None:
        return None
    if not isinstance(value, list | tuple | set | frozenset):
        raise InvalidOption(f"Expected {name} to be a list of names, got {describe(value)}.")
    return frozenset(map(check, cast("Collection[object]", value)))


def _check_optional_tenant(value: object) -> str | None:
    return None if value is None else check_tenant(value, "each item of external_tenants")


def _check_actor(value: object) -> None:
    if value is not None and not (isinstance(value, type) and issubclass(value, Actor)):
        received = describe_actor(cast("Any", value))
        raise InvalidOption(
            f"actor= must be a subclass of Actor, got {received}. Pass the class itself, as in "
            "Queue(actor=Mailer). Put its settings in a subclass, or read them from self.app."
        )
    if value is not None and value.start_timeout is not None:
        check_number(value.start_timeout, f"{value.__name__}.start_timeout", low=0.001, high=86_400)


def describe_actor(value: object) -> str:
    """Describe a value that was passed in place of an actor class, for an error message."""
    if isinstance(value, type):
        return f"the class {value.__name__}"
    if isinstance(value, Actor):
        return f"an instance of {type(value).__name__}"
    return describe(value)


def check_concurrency(value: object) -> int:
    """Validate a concurrency, which must be an integer from 1 to 10,000."""
    return check_integer(value, "concurrency", low=1, high=MAX_CONCURRENCY)
