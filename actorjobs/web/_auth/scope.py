"""Limit users to the runs of certain queues, jobs and tenants."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from actorjobs._admin.filters import select_jobs
from actorjobs._jobs.options.unique import may_replace
from actorjobs._jobs.policy import Target
from actorjobs._model.run import Envelope, as_names
from actorjobs._support.validation import normalize_name, normalize_tenant
from actorjobs.errors import InvalidOption, PolicyDenied

DIMENSIONS: Final = ("queues", "jobs", "tenants")

ENFORCED_DIMENSIONS: Final[Mapping[str, Collection[str]]] = {
    **dict.fromkeys(("", "runs", "counts", "bulk", "operations", "errors", "schedules", "live"), DIMENSIONS),
    "openapi.json": DIMENSIONS,
    "tenants": DIMENSIONS,
    "queues": ("queues",),
}
"""The restrictions (queues, jobs, tenants) that a route enforces, by path prefix.

Scoped users are denied any route that is not listed, so a new page cannot leak data by
accident.
"""


class UserDenied(PolicyDenied):
    """A denial by a user's permissions or scope, and not by the application's policy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """The runs that a user can view and change.

    A run is in scope if its queue, its job and its tenant are all allowed. Every page
    and API endpoint checks the scope.

    Attributes:
        queues: The allowed queue names, or `None` for any queue.
        jobs: The allowed job names, or `None` for any job.
        tenants: The allowed tenants, or `None` for any tenant.
    """

    queues: tuple[str, ...] | None = None
    jobs: tuple[str, ...] | None = None
    tenants: tuple[str, ...] | None = None

    @classmethod
    def of(cls, **dimensions: Any) -> Scope:
        """Create a scope from unvalidated values.

        Args:
            **dimensions: Any of `queues`, `jobs` and `tenants`. Each is `None` or a
                list, tuple or set of exact names.

        Returns:
            The scope, with its names sorted.

        Raises:
            InvalidOption: A value has the wrong type, or a name is empty or ends in `*`.
        """
        if isinstance(dimensions.get("tenants"), list | tuple | set | frozenset):
            dimensions["tenants"] = {normalize_tenant(item, "each item of tenants") for item in dimensions["tenants"]}
        restricted: dict[str, tuple[str, ...]] = {}
        for dimension, names in dimensions.items():
            if names is None:
                continue
            is_collection = isinstance(names, list | tuple | set | frozenset)
            if not is_collection or not all(map(_is_exact_name, dimensions[dimension])):
                raise InvalidOption(f'{dimension} must be a list of exact names without wildcards, such as ["a", "b"].')
            restricted[dimension] = tuple(sorted(normalize_name(name) for name in dimensions[dimension]))
        return cls(**restricted)

    @property
    def _restrictions(self) -> dict[str, tuple[str, ...]]:
        return {dimension: names for dimension in DIMENSIONS if (names := getattr(self, dimension)) is not None}

    @property
    def is_unrestricted(self) -> bool:
        """Whether the scope includes all runs."""
        return not self._restrictions

    @property
    def tenant(self) -> str | None:
        """The tenant if the scope allows exactly one, otherwise `None`."""
        return self.tenants[0] if self.tenants is not None and len(self.tenants) == 1 else None

    def contains(self, target: Target) -> bool:
        """Check whether a run, envelope or schedule is in scope.

        Args:
            target: An object with `queue`, `job` and `tenant` attributes.

        Returns:
            `True` if all three are allowed.
        """
        values = {"queues": target.queue, "jobs": target.job, "tenants": target.tenant}
        return all(values[dimension] in names for dimension, names in self._restrictions.items())

    def check_dispatch(self, envelope: Envelope, default_queue: str) -> None:
        """Check that a dispatch stays within the scope.

        Args:
            envelope: The run to dispatch.
            default_queue: The queue that the job declares. It must be in scope too, or
                a user could start any job by overriding its queue.

        Raises:
            UserDenied: The run or the job's default queue is out of scope, or the
                scope restricts queues and the dispatch could replace a duplicate run in
                any queue.
        """
        if not self.contains(envelope) or default_queue not in (self.queues or [default_queue]):
            raise self.denied_error()
        if self.queues is not None and may_replace(envelope):
            raise UserDenied(
                f"Dispatching {envelope.job} can replace a run in any queue, so it requires a user without a "
                "`queues` restriction."
            )

    def has_queue(self, name: str) -> bool:
        """Check whether all runs of a queue are in scope.

        Args:
            name: The name of the queue.

        Returns:
            `True` if the queue is allowed and the scope restricts neither jobs nor
            tenants.
        """
        return self.allows_path("/queues") and (self.queues is None or name in self.queues)

    def allows_path(self, path: str) -> bool:
        """Check whether a page or API endpoint can enforce this scope.

        Args:
            path: The path relative to the dashboard or to `/api/v1`, such as `"/runs"`.

        Returns:
            `True` if the route filters by everything (queues, jobs, tenants) that the
            scope restricts.
        """
        return all(dimension in ENFORCED_DIMENSIONS.get(path.split("/")[1], ()) for dimension in self._restrictions)

    def restrict(self, **criteria: Any) -> dict[str, Any]:
        """Narrow search criteria to the scope.

        Args:
            **criteria: Criteria for `runs.list`.

        Returns:
            Criteria that select only the matching runs that are in scope.

        Raises:
            PolicyDenied: The criteria name a queue or tenant that is out of scope.
        """
        for criterion, allowed in (("queue", self.queues), ("tenant", self.tenants)):
            if allowed is None:
                continue
            if criteria.get(criterion) is None:
                criteria[criterion] = allowed
            elif not set(as_names(criteria[criterion])).issubset(allowed):
                raise self.denied_error()
        if self.jobs is not None:
            criteria["job"] = select_jobs(self.jobs, criteria.get("job"))
        return criteria

    def denied_error(self) -> PolicyDenied:
        """Create the error for a request that is out of scope.

        Returns:
            An error that lists the allowed queues, jobs and tenants.
        """
        descriptions: list[str] = []
        for dimension, names in self._restrictions.items():
            label = dimension.removesuffix("s") if len(names) == 1 else dimension
            listed = ", ".join(names) or "(none)"
            descriptions.append(f"{label} {listed}")
        allowed = " and ".join(descriptions)
        return UserDenied(f"Your access is limited to {allowed}.")


def _is_exact_name(name: object) -> bool:
    return isinstance(name, str) and name != "" and not name.endswith("*")
