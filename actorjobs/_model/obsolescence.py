"""The reasons why a failed run is obsolete, and the overrides that apply to them.

`find_obsolete` in `_store/recovery/obsolete.py` decides which reason applies to a run.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from actorjobs._model.refusals import OUT_OF_ORDER, Refusal


class Reason(Enum):
    """A reason, with its wording. `{}` stands for `Obsolescence.other_run`."""

    SUCCESSOR = "run {} has superseded it"
    DELETED_SUCCESSOR = "it had a successor, which may have done its work before it was deleted"
    NEWER_PAYLOAD = "run {} has started with a newer payload"
    DELETED_NEWER_PAYLOAD = "a run with a newer payload has started"
    KEY_TAKEN = "a later run took its idempotency key, and may have done its work"
    OUT_OF_ORDER = "a later run of its Ordered key has started, so it would be applied out of order"
    PARENT_CONTINUED = "its parent, run {}, stopped waiting for it, and may have done its work in another way"
    PARENT_UNFINISHED = "its parent, run {}, has stopped waiting for it, and may be doing its work in another way"
    PARENT_REWOUND = "its parent, run {}, was retried from a step before its dispatch"
    PARENT_CANCELED = "its parent, run {}, was canceled"
    PARENT_OBSOLETE = "its parent, run {}, is obsolete"
    PARENT_DELETED = "its parent no longer needed it, or was deleted without succeeding"


_OF_PARENT = {
    Reason.PARENT_CONTINUED,
    Reason.PARENT_UNFINISHED,
    Reason.PARENT_REWOUND,
    Reason.PARENT_CANCELED,
    Reason.PARENT_OBSOLETE,
    Reason.PARENT_DELETED,
}


class Obsolescence(NamedTuple):
    """The reason why the work of a failed run may be done or no longer wanted.

    Attributes:
        reason: The first reason that applies. Those that concern the parent come last.
        other_run: The existing run that stands for the work, or the parent.
    """

    reason: Reason
    other_run: str | None = None

    @property
    def concerns_parent(self) -> bool:
        return self.reason in _OF_PARENT

    @property
    def is_overtaken(self) -> bool:
        return self.reason in (Reason.NEWER_PAYLOAD, Reason.DELETED_NEWER_PAYLOAD)

    @property
    def is_out_of_order(self) -> bool:
        return self.reason is Reason.OUT_OF_ORDER

    def allows_force(self, *, in_bulk: bool = False) -> bool:
        """Return `True` if `force=True` overrides the reason."""
        if in_bulk:
            return self.concerns_parent or self.is_out_of_order
        return self.reason is not Reason.SUCCESSOR

    def describe(self) -> str:
        """Return the reason as a clause."""
        return self.reason.value.format(self.other_run)

    def to_refusal(self) -> Refusal:
        """Return the reason without the other run's ID."""
        if self.is_out_of_order:
            return OUT_OF_ORDER
        clause = self.reason.value.replace(", run {},", "").replace("run {}", "another run")
        return Refusal(f"It is obsolete, because {clause}.", "force" if self.allows_force(in_bulk=True) else None)
