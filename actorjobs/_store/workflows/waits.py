"""Complete the waits of durable handlers.

One transaction gives a wait the oldest message or run outcome that arrived before its
deadline, or records its timeout, or registers it for a wake-up.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

import orjson
from sqlalchemy import Connection, bindparam, delete, func, select, update

from actorjobs._codec.encryption import ENCRYPTED, check_decrypted, is_encrypted
from actorjobs._jobs.partitions import has_order_value, limit_name
from actorjobs._model.claims import Fence
from actorjobs._model.journal import Entry, StepState, Wait
from actorjobs._model.lifecycle import RESULT_REJECTED, TERMINAL
from actorjobs._model.run import RunState, describe_state, is_run_id
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.order_keys import OrderKeys
from actorjobs._store.schema.columns import NIL_ID, among
from actorjobs._store.schema.tables import KEEPS_RESULT, WAITING_FOR_MESSAGE, WAITING_FOR_RUN, messages, runs, waits
from actorjobs._store.sql.rows import Row
from actorjobs._store.workflows.graph import walk_upstream
from actorjobs._store.workflows.inbox import PENDING, RECEIVED
from actorjobs._store.workflows.successors import find_current_holder

_IS_PENDING = messages.c.state == PENDING
_OLDEST_MESSAGES = (
    select(messages.c.id, messages.c.value, messages.c.hidden_fields, messages.c.sent_at)
    .where(messages.c.recipient_id == bindparam("run_id"), _IS_PENDING, messages.c.name == bindparam("name"))
    .order_by(messages.c.sent_at, messages.c.id)
    .limit(bindparam("count"))
)
_PENDING_NAMES = select(messages.c.recipient_id, messages.c.name).where(among(messages.c.recipient_id), _IS_PENDING)
_RECEIVE = (
    update(messages)
    .where(messages.c.id == bindparam("of_message"))
    .values(state=RECEIVED, received_by=bindparam("of_wait"))
)
_UNREGISTER = delete(waits).where(waits.c.run_id == bindparam("of_run"), waits.c.name == bindparam("of_wait"))
_AWAITED_COLUMNS = ("id", "state", "reason", "result", "finished_at", "replayed_as")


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
        self._inboxes = {(fence.run_id, name) for fence, wait in requests for name in wait.messages}
        """The run IDs and message names for which a message may be pending."""
        if len(self._inboxes) > 1:
            recipients = {"ids": list({run_id for run_id, _ in self._inboxes})}
            self._inboxes.intersection_update(connection.execute(_PENDING_NAMES.distinct(), recipients))
        self._received: dict[str, str] = {}
        """The name of the wait that receives each message, by message ID."""
        self._taken: dict[tuple[str, str], int] = {}
        self._unregistered: list[tuple[str, str]] = []
        self._registered: list[dict[str, Any]] = []

    def _load_awaited(self, run_ids: Collection[str]) -> Mapping[str, Row]:
        """Map each existing run's ID to the run that now does its work."""
        context = self._context

        def load(ids: Collection[str]) -> dict[str, Row]:
            query = select(*runs.c[*_AWAITED_COLUMNS]).where(
                runs.c.namespace == context.namespace, among(runs.c.id, ids)
            )
            return {row["id"]: row for row in context.fetch_all(self._connection, query)} if ids else {}

        awaited = load(run_ids)
        for run_id, run in list(awaited.items()):
            if run["replayed_as"] and (holder := find_current_holder(context, self._connection, run_id)):
                awaited[run_id] = load([holder["id"]]).get(holder["id"], run)
        return awaited

    def decide(self, fence: Fence, wait: Wait, *, is_held: bool) -> Entry:
        """Return the entry of a wait. With `is_held`, the wait stays pending.

        Raises:
            EncryptionKeyMissing: The message or result cannot be decrypted.
        """
        entry = wait.entry
        arrivals = [] if is_held else [*self._find_messages(fence, wait), *self._find_outcomes(wait)]
        if entry.due_at is not None and not wait.is_new:
            arrivals = [arrival for arrival in arrivals if arrival.at <= entry.due_at]
        first = min(arrivals, key=lambda arrival: arrival[:2], default=None)
        if first is not None:
            check_decrypted(first.entry.result)
        if not wait.is_new:
            self._unregistered.append((fence.run_id, entry.name))
        if first is None:
            if wait.is_due and not is_held:
                return entry._replace(state=StepState.DONE.value)
            for name in set(wait.messages):
                self._register(fence, entry, name, None, WAITING_FOR_MESSAGE)
            for run_id in set(wait.runs).difference(wait.messages):
                awaited_id = self._awaited.get(run_id, {"id": run_id if is_run_id(run_id) else NIL_ID})["id"]
                self._register(fence, entry, run_id, awaited_id, WAITING_FOR_RUN)
            return entry
        source = first.entry.source or ""
        if first.message_id is not None:
            self._received[first.message_id] = entry.name
            self._taken[fence.run_id, source] = self._taken.get((fence.run_id, source), 0) + 1
        elif first.entry.state == StepState.DONE:
            self._register(fence, entry, source, first.entry.other_run, KEEPS_RESULT)
        return first.entry

    def _find_messages(self, fence: Fence, wait: Wait) -> list[_Arrival]:
        arrivals: list[_Arrival] = []
        for name in wait.messages:
            if (fence.run_id, name) in self._inboxes:
                taken = self._taken.get((fence.run_id, name), 0)  # Another branch may wait for the same name.
                parameters = {"run_id": fence.run_id, "name": name, "count": taken + 1}
                for row in self._connection.execute(_OLDEST_MESSAGES, parameters).all()[taken:]:
                    entry = wait.entry._replace(
                        state=StepState.DONE.value,
                        source=name,
                        result=self._context.cipher.decrypt(row.id, row.value),
                        hidden_fields=_merge_names(wait.entry.hidden_fields, row.hidden_fields),
                    )
                    arrivals.append(_Arrival(row.sent_at, row.id, entry, row.id))
        return arrivals

    def _find_outcomes(self, wait: Wait) -> list[_Arrival]:
        arrivals: list[_Arrival] = []
        for run_id in wait.runs:
            run = self._awaited.get(run_id, {"id": run_id, "state": "deleted", "reason": None, "finished_at": None})
            if run["state"] in TERMINAL or run["state"] == "deleted":
                at = run["finished_at"] or wait.entry.due_at or self._context.now(self._connection)
                entry = _with_outcome(wait.entry._replace(source=run_id), run, self._describe_cause(run))
                arrivals.append(_Arrival(at, run["id"], entry))
        return arrivals

    def _describe_cause(self, run: Row) -> str | None:
        """Return the last error of a dead letter, or else the reason for the run's state."""
        reason: str | None = run["reason"]
        if run["state"] != RunState.DEAD_LETTERED:
            return reason
        loaded = self._context.fetch_runs(self._connection, select(runs).where(runs.c.id == run["id"]))
        errors = loaded[0].errors if loaded else ()
        if not errors:
            return reason
        prefix = select(func.substr(runs.c.payload, 1, len(ENCRYPTED))).where(runs.c.id == run["id"])
        if is_encrypted(self._connection.scalar(prefix)):  # The waiting run may store the text in the clear.
            return errors[-1].name
        return f"{errors[-1].name}: {errors[-1].message}"

    def _register(self, fence: Fence, entry: Entry, source: str, awaited_id: str | None, state: str) -> None:
        row = {"run_id": fence.run_id, "name": entry.name, "source": source, "awaited_id": awaited_id, "state": state}
        self._registered.append(row)

    def write(self) -> None:
        """Update the messages and the registered waits according to the decisions."""
        if self._received:
            rows = [{"of_message": message_id, "of_wait": name} for message_id, name in self._received.items()]
            self._connection.execute(_RECEIVE, rows)
        unregister(self._connection, self._unregistered)
        if self._registered:
            self._connection.execute(self._context.dialect.insert_or_ignore(waits), self._registered)


def find_deadlock(
    context: StoreContext, connection: Connection, order_key: str | None, run_ids: Collection[str]
) -> str | None:
    """Return an error message if none of these runs can finish while `order_key` is held."""
    if not (run_ids and order_key and has_order_value(order_key)):
        return None
    keys = OrderKeys(context)
    for run_id in run_ids:
        if not any(keys.find_sharing(connection, order_key, level) for level in walk_upstream(connection, [run_id])):
            return None
    return (
        f"Waiting for run {min(run_ids)} would deadlock, because it needs the Ordered key {limit_name(order_key)!r} "
        "that this run holds. Dispatch it without waiting, or give one of the jobs another key=."
    )


def unregister(connection: Connection, names: Sequence[tuple[str, str]]) -> None:
    """Delete the rows of these waits, given as pairs of a run ID and an entry name."""
    if names:
        connection.execute(_UNREGISTER, [{"of_run": run_id, "of_wait": name} for run_id, name in names])


def _with_outcome(entry: Entry, run: Row, cause: str | None) -> Entry:
    entry = entry._replace(other_run=run["id"] if is_run_id(run["id"]) else NIL_ID)
    if run["state"] != RunState.SUCCEEDED:
        message = f"Run {run['id']} {describe_state(run['state'])}" + (f": {cause}" if cause else ".")
        error = {"name": "RunFailed", "message": message}
    elif run["reason"] == RESULT_REJECTED:
        message = f"Run {run['id']} succeeded, but its result could not be stored. See its error."
        error = {"name": "ResultInvalid", "message": message}
    else:
        return entry._replace(state=StepState.DONE.value, result=run["result"] or "null")
    return entry._replace(state=StepState.FAILED.value, error=orjson.dumps(error | {"state": run["state"]}).decode())


def _merge_names(first: str | None, second: str | None) -> str | None:
    if not first or not second:
        return first or second
    return orjson.dumps(sorted({*orjson.loads(first), *orjson.loads(second)})).decode()
