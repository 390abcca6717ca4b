"""Which runs a user sees and changes. Every page and every call of the API asks here."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from actorjobs._jobs.options.unique import may_replace
from actorjobs._jobs.policy import Target
from actorjobs._model.run import Envelope
from actorjobs.errors import InvalidOption, PolicyDenied

KINDS: Final = ("queues", "jobs", "tenants")

NARROWED: Final[Mapping[str, Collection[str]]] = {
    **dict.fromkeys(("", "runs", "counts", "bulk", "operations", "errors", "schedules", "live"), KINDS),
    "openapi.json": KINDS,
    "queues": ("queues",),
}
"""By the first part of an address, the kinds of scope that it keeps to. Whatever is not listed is refused to users with
a scope, so a new page shows them nothing by mistake."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """The runs of one of these queues, one of these jobs and one of these tenants. None allows any."""

    queues: tuple[str, ...] | None = None
    jobs: tuple[str, ...] | None = None
    tenants: tuple[str, ...] | None = None

    @classmethod
    def of(cls, **given: Any) -> Scope:
        """`InvalidOption` unless each is None or a list of whole names."""
        for kind, names in given.items():
            is_list = isinstance(names, list | tuple | set | frozenset)
            if names is not None and not (is_list and all(_is_name(name) for name in given[kind])):
                raise InvalidOption(f'{kind} is a list of whole names, like ["a", "b"]')
        return cls(**{kind: tuple(sorted(names)) for kind, names in given.items() if names is not None})

    @property
    def _limits(self) -> dict[str, tuple[str, ...]]:
        return {kind: names for kind in KINDS if (names := getattr(self, kind)) is not None}

    @property
    def is_unrestricted(self) -> bool:
        """Whether it has all runs."""
        return not self._limits

    @property
    def tenant(self) -> str | None:
        """Its tenant, if it has exactly one."""
        return self.tenants[0] if self.tenants is not None and len(self.tenants) == 1 else None

    def contains(self, what: Target) -> bool:
        """Whether this run, envelope or schedule is inside."""
        own = {"queues": what.queue, "jobs": what.job, "tenants": what.tenant}
        return all(own[kind] in names for kind, names in self._limits.items())

    def check_dispatch(self, envelope: Envelope, usual_queue: str) -> None:
        """`PolicyDenied` unless the run is inside, and its job belongs there: else `queue` would start any job."""
        if not self.contains(envelope) or usual_queue not in (self.queues or [usual_queue]):
            raise self.denied_error()
        if self.queues is not None and may_replace(envelope):
            raise PolicyDenied(f"{envelope.job} may replace a run in any queue: that needs a user without `queues`")

    def has_queue(self, name: str) -> bool:
        """Whether all runs of this queue are inside."""
        return self.allows_path("/queues") and (self.queues is None or name in self.queues)

    def allows_path(self, path: str) -> bool:
        """Whether the page or call at this address can be narrowed to it."""
        return all(kind in NARROWED.get(path.split("/")[1], ()) for kind in self._limits)

    def restrict(self, **criteria: Any) -> dict[str, Any]:
        """The criteria of `runs.list` for those runs that match and are inside. `PolicyDenied` if they name another
        queue or tenant."""
        for kind, names in self._limits.items():
            one = criteria.get(kind.removesuffix("s"))
            if kind != "jobs" and one is not None and one not in names:  # a job may be the beginning of names
                raise self.denied_error()
            criteria[kind] = [name for name in names if name in criteria.get(kind, names)]
        if self.tenant is not None:  # the application's policy and the audit trail go by this one
            criteria["tenant"] = self.tenant
        return criteria

    def denied_error(self) -> PolicyDenied:
        """The error for what is outside."""
        inside = " and ".join(f"{kind} {', '.join(names) or '(none)'}" for kind, names in self._limits.items())
        return PolicyDenied(f"you see the runs of the {inside}, and nothing else")


def _is_name(name: object) -> bool:
    return isinstance(name, str) and name != "" and not name.endswith("*")
