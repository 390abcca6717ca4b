"""Find the journal entries that explain the state of a durable run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence

from actorjobs._model.durable import StepRecord, StepState, iter_forks
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Run, RunState


def find_open_entries(run: Run, journal: Sequence[StepRecord]) -> list[StepRecord]:
    """Return the pending entries that the handler is blocked in.

    An entry stays pending forever if a release removes its operation, so entries that
    the handler has moved past are excluded.
    """
    pending = [entry for entry in journal if entry.state is StepState.PENDING]
    if not pending or run.state in TERMINAL:
        return []
    is_followed = index_followers(journal)
    if run.state is RunState.SCHEDULED and all(map(is_followed, pending)):
        # The run is suspended, so a release must have added steps before its sleep or wait.
        is_followed = index_followers(pending)
    return [entry for entry in pending if not is_followed(entry)]


def index_followers(journal: Sequence[StepRecord]) -> Callable[[StepRecord], bool]:
    """Return an equivalent of `is_followed` that does not scan the journal on each call.

    A run can wait in thousands of branches, and comparing all pairs would take minutes.
    """
    latest = defaultdict[str, dict[str, int]](dict)
    """The highest `seq` in each fork of a branch. `""` stands for the branch itself."""
    for entry in journal:
        for parent, fork in iter_forks(entry.branch):
            latest[parent][fork] = max(entry.seq, latest[parent].get(fork, 0))

    def is_followed(entry: StepRecord) -> bool:
        for parent, own_fork in iter_forks(entry.branch):
            for fork, seq in latest[parent].items():
                is_in_sequence = not own_fork or fork != own_fork
                if is_in_sequence and seq > entry.seq:
                    return True
        return False

    return is_followed
