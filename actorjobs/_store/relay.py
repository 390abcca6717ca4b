"""Wake workers after a commit that the dispatcher cannot observe.

A plain connection does not report its commit, so the caller's transaction has to carry the
notification. Choosing the recipients would read the workers table, which the caller's role
may lack the privilege for. The transaction therefore sends a `RelayRequest` to the leader,
which does what the dispatcher of a session does after the commit.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import NamedTuple

from actorjobs._jobs.envelope_validation import measure_delay
from actorjobs._model.merging import COMMIT
from actorjobs._model.run import Accepted, Deferred, Envelope
from actorjobs._store.sql.database import build_topic

MAX_CHECKS = 20
"""The maximum number of dependencies in the requests of one call. The sweep checks the rest."""
_MARKER = "relay"


class RelayRequest(NamedTuple):
    """A notification from a caller's transaction to the leader.

    Attributes:
        queue: The queue of the new runs.
        due_runs: The number of runs to notify its workers of, or 0 if the runs are blocked.
        run_id: The dependency of the blocked runs. Otherwise, it is one of the due runs,
            because PostgreSQL delivers the equal notifications of a transaction only once.
    """

    queue: str
    due_runs: int
    run_id: str

    def encode(self, namespace: str) -> str:
        """Return the text of the notification, which older workers ignore."""
        return f"{build_topic(namespace, self.queue)} {_MARKER} {self.due_runs} {self.run_id}"

    @classmethod
    def parse(cls, queue: str, words: Sequence[str]) -> RelayRequest | None:
        """Return the request in the words after a notification's topic, if they are one."""
        match words:
            case [marker, count, run_id] if marker == _MARKER and count.isdecimal():
                return cls(queue, int(count), run_id)
            case _:
                return None


def build_relay_requests(dispatches: Iterable[tuple[Envelope, Accepted]], now: datetime) -> list[RelayRequest]:
    """Return a request for each queue with due runs, and for each dependency that may be met."""
    due: dict[str, list[str]] = {}
    dependencies: dict[str, str] = {}
    run_ids: set[str] = set()
    for envelope, result in dispatches:
        if result.existing and not result.replaced:
            continue
        run_ids.add(result.run_id)
        if envelope.after:  # A check of any dependency unblocks a run whose dependencies have all finished.
            dependencies[envelope.after[0].id] = envelope.queue
        elif isinstance(result, Deferred):
            dependencies[COMMIT] = envelope.queue
        elif measure_delay(envelope, now) <= 0:
            due.setdefault(envelope.queue, []).append(result.run_id)
    checks = [RelayRequest(queue, 0, run_id) for run_id, queue in dependencies.items() if run_id not in run_ids]
    return [RelayRequest(queue, len(ids), ids[0]) for queue, ids in due.items()] + checks[:MAX_CHECKS]
