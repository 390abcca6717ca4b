"""Complete the waits of durable handlers.

One transaction gives a wait the oldest message or run outcome that arrived before its
deadline, or records its timeout, or registers it for a wake-up.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar

import orjson
from sqlalchemy import Connection, func, select

from actorjobs._codec.encryption import check_decrypted, is_encrypted
from actorjobs._jobs.limits.partition_key import has_order_value, limit_name
from actorjobs._model.claims import Fence
from actorjobs._model.durable import Entry, StepState, Wait, with_outcome
from actorjobs._model.encoded import Encoded, get_text
from actorjobs._model.run import NIL_ID, is_run_id
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.graph import Upstream
from actorjobs._store.dependencies.successors import follow_successors
from actorjobs._store.durable.children import Abandonment, Child, abandon, select_abandoned
from actorjobs._store.durable.inbox import PENDING, RECEIVED
from actorjobs._store.limits.order_keys import OrderKeys
from actorjobs._store.run_locks import lock_runs
from actorjobs._store.schema.bulk import delete_rows, fetch_among, insert_rows, update_by_id
from actorjobs._store.schema.columns import Values, among
from actorjobs._store.schema.tables import KEEPS_RESULT, WAITING_FOR_MESSAGE, WAITING_FOR_RUN, messages, runs, waits
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.database import RowLocked
from actorjobs._store.sql.run_types import RunRow, select_runs

K = TypeVar("K")

_DELETED = "deleted"
"""The state of an awaited run that does not exist."""


@dataclass(frozen=True)
class _AwaitedRun(Child):
    reason: str | None
    result: str | None
    result_details: str | None
    finished_at: datetime | None

    @classmethod
    def deleted(cls, run_id: str) -> _AwaitedRun:
        return cls(
            id=run_id,
            state=_DELETED,
            attempt=0,
            parent=None,
            replayed_as=None,
            abandoned_on=None,
            reason=None,
            result=None,
            result_details=None,
            finished_at=None,
        )

    @property
    def has_outcome(self) -> bool:
        return self.is_finished or self.state == _DELETED


@dataclass(frozen=True)
class _PendingMessage(TypedRow):
    recipient_id: str
    name: str
    sent_at: datetime
    id: str
    value: str
    value_details: str | None
    """The content, which is not decrypted yet."""
    hidden_fields: str | None


_IS_PENDING = messages.c.state == PENDING
_INBOX = messages.c.recipient_id, messages.c.name
_ORDER = messages.c.sent_at, messages.c.id
_MESSAGES = _PendingMessage.select(messages).order_by(*_ORDER)
_RANKED = select(messages.c.id, func.row_number().over(partition_by=_INBOX, order_by=_ORDER).label("position"))


class _Arrival(NamedTuple):
    """A message or a finished run, and the entry that it would complete a wait with."""

    at: datetime
    order: str
    entry: Entry
    message_id: str | None = None


class WaitGroup:
    """The waits of one transaction, whose runs are locked and owned by their attempts."""

    def __init__(self, context: StoreContext, connection: Connection, requests: Sequence[tuple[Fence, Wait]]) -> None:
        self._context = context
        self._connection = connection
        self._awaited = self._load_awaited({run_id for _, wait in requests for run_id in wait.runs})
        self._causes = self._load_causes()
        self._inboxes = self._load_inboxes(
            Counter((fence.run_id, name) for fence, wait in requests for name in wait.messages)
        )
        """The oldest messages that no wait has taken, by run ID and message name."""
        self._now = cache(partial(context.now, connection))
        self._received: dict[str, Values] = {}
        """The new values of each received message, by message ID."""
        self._unregistered: list[tuple[str, str]] = []
        self._registered: list[dict[str, Any]] = []
        self._abandoned: set[str] = set()

    def _load_awaited(self, run_ids: Collection[str]) -> Mapping[str, _AwaitedRun]:
        """Map each existing run's ID to the run that now does its work."""
        context = self._context
        in_namespace = runs.c.namespace == context.namespace
        awaited = context.fetch_by_id(self._connection, _AwaitedRun, run_ids, in_namespace)
        replaced_ids = [run_id for run_id in run_ids if run_id not in awaited or awaited[run_id].replayed_as]
        holders = follow_successors(context, self._connection, replaced_ids)
        holder_ids = [holder.id for holder in holders.values()]
        current = context.fetch_by_id(self._connection, _AwaitedRun, holder_ids, in_namespace)
        for run_id, holder in holders.items():
            if holder.id in current:
                awaited[run_id] = current[holder.id]
        return awaited

    def _load_causes(self) -> dict[str, str]:
        """Return the last error of each awaited dead letter, by run ID."""
        dead_ids = [run.id for run in self._awaited.values() if run.is_dead_letter]
        rows = fetch_among(self._connection, select_runs(RunRow), runs.c.id, dead_ids)
        encrypted_ids = {row.id for row in RunRow.read_all(rows) if is_encrypted(row.payload)}
        causes: dict[str, str] = {}
        for run in self._context.load_runs(self._connection, self._context.decrypt_rows(rows)):
            if run.errors:
                error = run.errors[-1]
                # The waiting run may store the text in the clear.
                causes[run.id] = error.name if run.id in encrypted_ids else f"{error.name}: {error.message}"
        return causes

    def _load_inboxes(self, waiting: Mapping[tuple[str, str], int]) -> Mapping[tuple[str, str], list[_PendingMessage]]:
        """Load enough messages for this number of waits, by run ID and message name."""
        inboxes = defaultdict[tuple[str, str], list[_PendingMessage]](list)
        if not waiting:
            return inboxes
        run_ids, names = zip(*waiting, strict=True)
        count = max(waiting.values())
        if len(waiting) == 1:  # Unlike a ranking, this does not read the whole inbox.
            query = _MESSAGES.where(
                messages.c.recipient_id == run_ids[0], _IS_PENDING, messages.c.name == names[0]
            ).limit(count)
        else:
            ranked = _RANKED.where(
                among(messages.c.recipient_id, run_ids), _IS_PENDING, among(messages.c.name, set(names))
            ).subquery()
            query = _MESSAGES.join(ranked, ranked.c.id == messages.c.id).where(ranked.c.position <= count)
        for message in _PendingMessage.read_all(self._connection.execute(query).mappings()):
            inboxes[message.recipient_id, message.name].append(message)
        return inboxes

    def decide(self, fence: Fence, wait: Wait, *, is_held: bool) -> Entry:
        """Return the entry of a wait. With `is_held`, the wait stays pending.

        Raises:
            EncryptionKeyMissing: The message or result cannot be decrypted.
            RowLocked: The wait would end, but another transaction is changing a child.
        """
        entry = wait.entry
        arrivals = [] if is_held else [*self._find_messages(fence, wait), *self._find_outcomes(wait)]
        if entry.due_at is not None and not wait.is_new:
            arrivals = [arrival for arrival in arrivals if arrival.at <= entry.due_at]
        first = min(arrivals, key=lambda arrival: (arrival.at, arrival.order), default=None)
        if first is not None:
            check_decrypted(get_text(first.entry.result))
        is_timeout = first is None and wait.is_due and not is_held
        if first is not None or is_timeout:
            self._abandon_children(fence, wait)
        if not wait.is_new:
            self._unregistered.append((fence.run_id, entry.name))
        if is_timeout:
            return entry._replace(state=StepState.DONE.value)
        if first is None:
            self._register_pending(fence, wait)
            return entry
        source = first.entry.source or ""
        if first.message_id is not None:
            self._received[first.message_id] = {"state": RECEIVED, "received_by": entry.name}
            del self._inboxes[fence.run_id, source][0]  # Another branch may wait for the same name.
        elif first.entry.state == StepState.DONE:
            self._register(fence, entry, source, first.entry.other_run, KEEPS_RESULT)
        return first.entry

    def _abandon_children(self, fence: Fence, wait: Wait) -> None:
        """Lock the unsuccessful children of a wait that ends, which must not have been recovered meanwhile."""
        awaited = [self._awaited[run_id] for run_id in wait.runs if run_id in self._awaited]
        children = select_abandoned(self._context, self._connection, fence.run_id, awaited, Abandonment.OUTCOME)
        locked, _ = lock_runs(self._context, self._connection, {child.id for child in children})
        for child in children:
            current = locked.get(child.id)
            if current is None or current.replayed_as != child.replayed_as:
                raise RowLocked
            if child.has_failed and not current.has_failed:
                raise RowLocked
        self._abandoned.update(locked)

    def _find_messages(self, fence: Fence, wait: Wait) -> list[_Arrival]:
        arrivals: list[_Arrival] = []
        for name in wait.messages:
            inbox = self._inboxes[fence.run_id, name]
            if not inbox:
                continue
            message = inbox[0]
            entry = wait.entry._replace(
                state=StepState.DONE.value,
                source=name,
                result=self._context.cipher.decrypt_value(message.id, Encoded(message.value, message.value_details)),
                hidden_fields=_merge_names(wait.entry.hidden_fields, message.hidden_fields),
            )
            arrivals.append(_Arrival(message.sent_at, message.id, entry, message.id))
        return arrivals

    def _find_outcomes(self, wait: Wait) -> list[_Arrival]:
        arrivals: list[_Arrival] = []
        for run_id in wait.runs:
            run = self._awaited.get(run_id) or _AwaitedRun.deleted(run_id)
            if not run.has_outcome:
                continue
            entry = with_outcome(
                wait.entry._replace(source=run_id),
                run_id=run.id,
                state=run.state,
                reason=run.reason,
                result=Encoded(run.result or "null", run.result_details),
                cause=self._causes.get(run.id, run.reason),
            )
            at = run.finished_at or wait.entry.due_at or self._now()
            arrivals.append(_Arrival(at, run.id, entry))
        return arrivals

    def _register_pending(self, fence: Fence, wait: Wait) -> None:
        """Register a wait for a wake-up by each of its messages and runs."""
        for name in set(wait.messages):
            self._register(fence, wait.entry, name, None, WAITING_FOR_MESSAGE)
        for run_id in set(wait.runs).difference(wait.messages):
            if run_id in self._awaited:
                awaited_id = self._awaited[run_id].id
            else:
                awaited_id = run_id if is_run_id(run_id) else NIL_ID
            self._register(fence, wait.entry, run_id, awaited_id, WAITING_FOR_RUN)

    def _register(self, fence: Fence, entry: Entry, source: str, awaited_id: str | None, state: str) -> None:
        row = {"run_id": fence.run_id, "name": entry.name, "source": source, "awaited_id": awaited_id, "state": state}
        self._registered.append(row)

    def write(self) -> None:
        """Update the messages, the registered waits, and the children according to the decisions."""
        abandon(self._connection, self._abandoned, Abandonment.OUTCOME)
        update_by_id(self._connection, messages, self._received)
        unregister(self._connection, self._unregistered)
        insert_rows(self._connection, self._context.dialect.insert_or_ignore(waits), self._registered)


def find_deadlocks(
    context: StoreContext, connection: Connection, waiting: Mapping[K, tuple[str | None, Collection[str]]]
) -> dict[K, str]:
    """Return an error message for each held order key that blocks all of the paired runs."""
    ordered = {wait: (key, ids) for wait, (key, ids) in waiting.items() if ids and key and has_order_value(key)}
    if not ordered:
        return {}
    awaited = {run_id for _, ids in ordered.values() for run_id in ids}
    upstream = Upstream(connection, awaited)
    keys = OrderKeys(context).find_keys(connection, upstream.walk(awaited))

    def needs_key(run_id: str, key: str) -> bool:
        return any(keys.get(other_id) == key for other_id in upstream.walk([run_id]))

    errors: dict[K, str] = {}
    for wait, (key, ids) in ordered.items():
        if all(needs_key(run_id, key) for run_id in ids):
            errors[wait] = (
                f"Waiting for run {min(ids)} would deadlock, because it needs the Ordered key {limit_name(key)!r} "
                "that this run holds. Dispatch it without waiting, or give one of the jobs another key=."
            )
    return errors


def unregister(connection: Connection, names: Sequence[tuple[str, str]]) -> None:
    """Delete the rows of these waits, given as pairs of a run ID and an entry name."""
    delete_rows(connection, waits, ({"run_id": run_id, "name": name} for run_id, name in names))


def _merge_names(first: str | None, second: str | None) -> str | None:
    if not first or not second:
        return first or second
    return orjson.dumps(sorted({*orjson.loads(first), *orjson.loads(second)})).decode()
