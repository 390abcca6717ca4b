"""Find the position that a run had reached, after a release has changed its handler.

A run that is canceled or compensating must return to its position and go no further. If
the handler starts an operation while recorded entries are still unreached, a release has
either added that operation or removed those entries. The journal cannot show which, so
the rest of the call becomes a *dry run*, in which no operation starts. The handler is
then called again.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NoReturn

from actorjobs._jobs.durable.branches import Branch
from actorjobs._model.durable import Entry, StepKind, StepState, iter_forks

MAX_SKIPPED = 1000
"""The number of consecutive unrecorded operations that ends a dry run, which may be in a loop."""


class Course(Enum):
    """The treatment of an operation that has no outcome yet.

    Attributes:
        RUN: It runs, or receives the run's cancellation.
        PASS: It precedes the run's position, so it is exempt from cancellation.
        SKIP: It does not start, and returns a placeholder.
    """

    RUN = auto()
    PASS = auto()
    SKIP = auto()


class _DryRunEnded(BaseException):
    """The exception that unwinds the handler at the end of a dry run."""


@dataclass(slots=True)
class _DryRun:
    operation: str
    """The name of the operation that started the dry run."""
    is_likely_ahead: bool
    """The answer to use if the dry run is inconclusive."""
    is_complete: bool = True
    """Whether the handler ran to its end, so that any unreached entry was removed."""
    is_unwinding: bool = False
    """Whether the dry run has ended, so that only cleanup code can still reach an entry."""


class UnreachedEntries:
    """A set of entries, indexed by branch because a run can have thousands of branches."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.entries = {entry.name: entry for entry in entries}
        self._index: defaultdict[str, dict[str, set[str]]] | None = None

    def discard(self, name: str) -> bool:
        """Remove an entry, and return whether it was present."""
        entry = self.entries.pop(name, None)
        if entry is not None and self._index is not None:
            for parent, fork in iter_forks(entry.branch):
                self._index[parent][fork].discard(name)
        return entry is not None

    def in_sequence_with(self, branch: Branch) -> list[Entry]:
        """Return the entries that are not concurrent with a branch."""
        if not self.entries:
            return []
        if self._index is None:
            self._index = defaultdict(dict)
            for entry in self.entries.values():
                for parent, fork in iter_forks(entry.branch):
                    self._index[parent].setdefault(fork, set()).add(entry.name)
        entries: list[Entry] = []
        for parent, own_fork in iter_forks(branch.path):
            for fork, names in self._index[parent].items():
                is_other_fork = fork != own_fork and branch.has_stable_path
                if not fork or is_other_fork:
                    entries.extend(self.entries[name] for name in names)
        return entries


class Position:
    """The recorded entries that the handler has yet to reach, and the operations before them."""

    def __init__(self, on_dry_run: Callable[[], None]) -> None:
        self._on_dry_run = on_dry_run
        self._unreached = UnreachedEntries()
        self._removed: set[str] = set()
        self._is_ahead: dict[str, bool] = {}
        self._dry_run: _DryRun | None = None
        self._may_bypass = True
        self.bypassed: set[str] = set()
        """The kinds of the added operations that this call has left out."""
        self.unplaced: str | None = None
        """An operation that may precede the run's position, but was not shown to."""

    @property
    def is_dry_run(self) -> bool:
        return self._dry_run is not None

    @property
    def is_short(self) -> bool:
        """Whether the handler has yet to reach an entry that is not known to be removed."""
        return bool(self._unreached.entries)

    def reset(self, entries: Iterable[Entry]) -> None:
        """Prepare for a call of the handler."""
        self._dry_run = None
        self.bypassed.clear()
        self._unreached = UnreachedEntries(entry for entry in entries if entry.name not in self._removed)

    def reach(self, entry: Entry, branch: Branch, *, before: float) -> None:
        """Handle the handler's arrival at a recorded entry. See `locate` for `before`."""
        if entry.state != StepState.PENDING and not self._is_ahead.get(entry.name):
            branch.last_seq = entry.seq
        is_evidence = self._unreached.discard(entry.name) and entry.seq < before
        if is_evidence and self._dry_run is not None and not self._dry_run.is_unwinding:
            ancestor: Branch | None = branch
            while ancestor is not None:
                self._is_ahead |= dict.fromkeys(ancestor.skipped, True)
                ancestor.skipped.clear()
                ancestor = ancestor.parent

    def locate(self, name: str, branch: Branch, pending: Entry | None, *, before: float) -> Course:
        """Return the course of an operation in a run that is canceled or has compensated.

        `before` is infinite unless the branch has yet to reach a compensation. Entries from
        that `seq` on are ignored, because the handler may reach them by bypassing it.
        """
        if self._dry_run is None and name in self._is_ahead:
            return Course.PASS if self._is_ahead[name] else Course.RUN
        unreached = [entry for entry in self._unreached.in_sequence_with(branch) if entry.seq < before]
        if before == math.inf:
            unreached = [entry for entry in unreached if _may_follow(entry, branch, pending)]
        if self._dry_run is None:
            if not unreached:
                return Course.RUN
            # A release may have removed an unfinished entry, and a completed entry may belong to the
            # handling of an error that no longer occurs. Neither is evidence without the other.
            has_next = any(entry.seq > branch.last_seq and entry.state == StepState.DONE for entry in unreached)
            self._dry_run = _DryRun(name, is_likely_ahead=has_next and self.has_stop_ahead(branch, before))
            self._on_dry_run()
        is_decided = self._dry_run.operation in self._is_ahead
        has_reached_position = pending is not None or not unreached
        if not self._dry_run.is_complete or (is_decided and has_reached_position):
            self.stop_dry_run()
        if len(branch.skipped) >= MAX_SKIPPED:
            self.stop_dry_run(complete=True)
        branch.skipped.append(name)
        return Course.SKIP

    def has_stop_ahead(self, branch: Branch, before: float) -> bool:
        """Return whether a branch has yet to reach an entry that is pending, unsuccessful, or timed out."""
        for entry in self._unreached.in_sequence_with(branch):
            if entry.seq >= before or entry.is_compensation:
                continue
            has_timed_out = entry.kind == StepKind.WAIT and entry.source is None
            if entry.state != StepState.DONE or has_timed_out:
                return True
        return False

    def bypass(self, kind: str) -> bool:
        """Return whether to leave out an added operation on the way to a compensation."""
        if self._may_bypass:
            self.bypassed.add(kind)
        return self._may_bypass

    def revoke_bypasses(self) -> None:
        """Void this call if it has left anything out, because the run continues after all."""
        if self.bypassed and self._dry_run is None:
            self._may_bypass = False
            self._dry_run = _DryRun("", is_likely_ahead=False, is_complete=False)
            self._on_dry_run()

    def stop_dry_run(self, *, complete: bool = False) -> None:
        """Unwind the handler if this is a dry run. `complete` means that it is about to end."""
        if self._dry_run is not None:
            self._dry_run.is_complete &= complete
            self._dry_run.is_unwinding = True
            raise _DryRunEnded

    def finish_dry_run(self, error: BaseException | None) -> None:
        """Draw the conclusions from a dry run, given the error that the handler raised."""
        dry_run = self._dry_run
        assert dry_run is not None
        # Native code and validators reject a placeholder without calling any of its methods.
        is_conclusive = dry_run.is_complete and not isinstance(error, TypeError | ValueError)
        if is_conclusive:
            self._removed.update(self._unreached.entries)
        is_ahead = self._is_ahead.setdefault(dry_run.operation, dry_run.is_likely_ahead and not is_conclusive)
        if dry_run.operation and not (is_ahead or is_conclusive):
            self.unplaced = dry_run.operation


def _may_follow(entry: Entry, branch: Branch, pending: Entry | None) -> bool:
    """Return `False` for a completed entry that the handler has evidently moved past."""
    is_next = entry.seq > branch.last_seq and (pending is None or entry.seq < pending.seq)
    return is_next or entry.state != StepState.DONE


class Placeholder:
    """The result of a skipped operation. It can be passed on, but using it calls `on_use`."""

    def __init__(self, on_use: Callable[[], NoReturn]) -> None:
        self._on_use = on_use

    def _use(self, *_arguments: object) -> Any:
        self._on_use()

    __getattr__ = __getitem__ = __iter__ = __len__ = __bool__ = __eq__ = __hash__ = __str__ = __format__ = _use
