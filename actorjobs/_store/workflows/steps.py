"""Store durable steps, and deliver messages to the runs that wait for them.

The nth message with a given name belongs to the nth wait (a `ctx.wait_for` call) for
that name, regardless of which is recorded first.

Recording a wait, storing a message and settling an attempt all lock the run's row. A
message therefore cannot be lost while its run is being suspended.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime

import orjson
from sqlalchemy import Connection, delete, exists, insert, or_, select, update
from sqlalchemy.exc import IntegrityError

from actorjobs._codec.encryption import check_decrypted, is_encrypted
from actorjobs._jobs.steps.names import (
    ABANDONED,
    DISPATCH,
    RUN_WAIT,
    SLEEP,
    WAIT,
    awaited_run_id,
    is_wait,
    message_name,
    numbered_names,
    run_message,
    shift_messages,
    wait_key,
)
from actorjobs._jobs.steps.values import dispatched_ids
from actorjobs._model.claims import Fence, NextAttempt, Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BLOCKED_UNTIL, Run, RunState, StepRecord, describe_state
from actorjobs._model.transaction import Transaction
from actorjobs._store.context import Repository, StoreContext, fence_conditions, reads, writes
from actorjobs._store.schema.columns import EPOCH, MICROSECOND, among
from actorjobs._store.schema.tables import SENT, dependencies, runs, steps
from actorjobs._store.sql.cipher import Cipher
from actorjobs._store.sql.database import RowLocked
from actorjobs._store.sql.new_rows import may_be_id
from actorjobs._store.sql.rows import MessageRow, Row, StepRow, read_json_column, row_to_run, sanitize_row
from actorjobs._store.user_transactions import UserTransactions
from actorjobs._store.workflows.batches import detach_batches, find_sealed_parents
from actorjobs._store.workflows.graph import BATCH_SIZE
from actorjobs._support.frozen import frozen
from actorjobs.errors import RunStateConflict

AWAITS_RESULT = "result"
"""The `input_fields` marker for a handler that waits for another run to finish."""
BLOCKS_START = or_(dependencies.c.input_fields.is_(None), dependencies.c.input_fields != AWAITS_RESULT)
"""The SQL condition for all other dependencies, which prevent a run from starting."""

_COLUMNS = tuple(steps.c[name] for name in ("name", "result", "error", "due_at", "at"))


@frozen
class Message:
    """A message for a run.

    `value` is JSON text. If several messages have the same `key`, the run receives only
    the first.
    """

    run_id: str
    name: str
    value: str
    key: str | None = None


class Steps(Repository):
    """The repository behind `store.steps`."""

    def __init__(self, context: StoreContext, user_transactions: UserTransactions) -> None:
        super().__init__(context)
        self._user_transactions = user_transactions

    async def save(self, items: Sequence[tuple[Fence, StepRecord]]) -> Sequence[bool | RowLocked]:
        """Record the steps of running attempts.

        Returns:
            One result per step. It is `True` if the step was saved, and `False` if
                another attempt owns the run or the awaited message arrived first. If a
                run begins a wait while another transaction has locked the run, the
                result for all its steps is `RowLocked`.
        """
        waiting = {fence.run_id for fence, step in items if is_wait(step.name)}

        def work(connection: Connection) -> list[bool | RowLocked]:
            skipped = _lock_runs(self._context, connection, waiting, skip_locked=True)[1] if waiting else ()
            saved = self._save(connection, [item for item in items if item[0].run_id not in skipped])
            return [
                RowLocked() if fence.run_id in skipped else (fence.run_id, step.name) in saved for fence, step in items
            ]

        return await self._context.database.write(work, only=None if waiting else "one statement")

    def _save(self, connection: Connection, items: Sequence[tuple[Fence, StepRecord]]) -> set[tuple[str, str]]:
        run_waits = [item for item in items if item[1].name.startswith(RUN_WAIT) and item[1].error is None]
        for fence, step in items:
            if step.error == ABANDONED and is_wait(step.name):
                _shift_canceled_wait(self._context, connection, fence, step.name)
        # A repeated wait needs the awaited run's current outcome, so let it overwrite the old message.
        for fence, step in run_waits:
            is_wait_step = (
                steps.c.run_id == fence.run_id,
                steps.c.name == step.name,
                exists().where(*fence_conditions(fence)),
            )
            connection.execute(update(steps).where(*is_wait_step).values(attempt=0))
        rows = [_step_to_row(fence, step, self._context.cipher) for fence, step in items]
        saved = self._context.dialect.save_steps(connection, rows) if rows else set[tuple[str, str]]()
        if run_waits:
            self._await_runs(connection, [(awaited_run_id(step.name), fence.run_id) for fence, step in run_waits])
        return saved

    def _await_runs(self, connection: Connection, pairs: Sequence[tuple[str, str]]) -> None:
        """Arrange for each waiting run to get a message when its awaited run finishes.

        `pairs` contains `(awaited run ID, waiting run ID)` pairs. If the awaited run
        has already finished, the message is sent immediately.
        """
        rows = [
            {"depends_on_id": awaited_id, "dependent_id": waiting_id, "input_fields": AWAITS_RESULT}
            for awaited_id, waiting_id in pairs
        ]
        connection.execute(self._context.dialect.insert_or_ignore(dependencies), rows)
        notify_parents(self._context, connection, [awaited_id for awaited_id, _ in pairs])

    async def save_in(self, fence: Fence, step: StepRecord, tx: Transaction) -> bool:
        """Record a step in the caller's transaction, and return `True` if it was saved.

        If two transactions record the same step, only one of them can commit it.
        """

        def work(connection: Connection) -> bool:
            if connection.execute(select(runs.c.id).where(*fence_conditions(fence))).first() is None:
                return False
            result = self._context.cipher.encrypt(fence.job, fence.run_id, step.result)
            row = {"run_id": fence.run_id, "name": step.name, "attempt": fence.attempt, "result": result}
            try:
                with connection.begin_nested():
                    connection.execute(insert(steps).values(**row, at=self._context.now(connection)))
            except IntegrityError:
                return False
            return True

        return await self._user_transactions.run(tx, work)

    @reads
    def list_for_runs(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Mapping[str, StepRecord]]:
        """Return each run's steps by name, in the order in which they were recorded."""
        steps_by_run: dict[str, dict[str, StepRecord]] = defaultdict(dict)
        query = select(steps.c.run_id, *_COLUMNS).where(among(steps.c.run_id, run_ids))
        for row in self._context.fetch_all(connection, query.order_by(steps.c.at, steps.c.name)):
            sanitized, _ = sanitize_row(steps, row)
            steps_by_run[row["run_id"]][row["name"]] = StepRecord(
                **{column.name: sanitized[column.name] for column in _COLUMNS}
            )
        return [steps_by_run[run_id] for run_id in run_ids]

    @writes
    def send(self, connection: Connection, messages: Sequence[Message]) -> Sequence[NextAttempt | Exception | None]:
        """Store messages and resume the runs that are waiting for them.

        Returns:
            One result per message: the next attempt if the run became due, otherwise
                `None` or an error. The error is `RunNotFound`, `RunStateConflict` for a
                finished run, or `RowLocked` for a locked run.
        """
        return send(self._context, connection, messages, skip_locked=True)

    async def send_in(self, message: Message, tx: Transaction) -> NextAttempt | None:
        """Send a message in the caller's transaction.

        Returns:
            The next attempt if the run became due, otherwise `None`.

        Raises:
            RunNotFound: The run does not exist.
            RunStateConflict: The run has finished.
        """
        return await self._user_transactions.run(tx, lambda connection: self._send_one(connection, message))

    def send_sync(self, message: Message, tx: Transaction) -> NextAttempt | None:
        """Send a message like `send_in`, but synchronously in the caller's thread."""
        return self._user_transactions.run_sync(tx, lambda connection: self._send_one(connection, message))

    async def get_run_in(self, run_id: str, tx: Transaction) -> Run:
        """Fetch a run, without its errors, in the caller's transaction.

        Raises:
            RunNotFound: The run does not exist.
        """
        return row_to_run(
            await self._user_transactions.run(tx, lambda connection: self._context.fetch_run_row(connection, run_id))
        )

    def get_run_sync(self, run_id: str, tx: Transaction) -> Run:
        """Fetch a run like `get_run_in`, but synchronously in the caller's thread."""
        return row_to_run(
            self._user_transactions.run_sync(tx, lambda connection: self._context.fetch_run_row(connection, run_id))
        )

    def _send_one(self, connection: Connection, message: Message) -> NextAttempt | None:
        [result] = send(self._context, connection, [message])
        if isinstance(result, Exception):
            raise result
        return result


class _Inbox:
    """The messages of one run, and its waits that have no message yet."""

    def __init__(self, run: Row) -> None:
        self.run = run
        self.open: set[str] = set()
        self.taken: set[str] = set()
        self.keys: set[str] = set()
        self.latest = EPOCH

    def add(self, step: Row) -> None:
        if step["result"] or step["error"]:
            self.taken.add(step["name"])
        else:
            self.open.add(step["name"])
        self.keys.add(step["key"] or "")
        if step["at"] < BLOCKED_UNTIL:  # A later time is corrupt.
            self.latest = max(step["at"], self.latest)

    def put(self, message: Message, now: datetime) -> MessageRow:
        """Assign a message to the first free wait with its name, and return its row."""
        name = next(name for name in numbered_names(wait_key(message.name)) if name not in self.taken)
        self.latest = max(now, self.latest + MICROSECOND)  # Strictly increasing times preserve the order.
        self.taken.add(name)
        self.keys.add(message.key or "")
        return MessageRow(run_id=message.run_id, name=name, result=message.value, key=message.key, at=self.latest)


def send(
    context: StoreContext, connection: Connection, messages: Sequence[Message], *, skip_locked: bool = False
) -> list[NextAttempt | Exception | None]:
    """Deliver messages like `Steps.send`, but wait for locks unless `skip_locked`."""
    locked, skipped = _lock_runs(context, connection, {message.run_id for message in messages}, skip_locked=skip_locked)
    inboxes = {run_id: _Inbox(run) for run_id, run in locked.items()}
    now = context.now(connection)
    wait_steps = select(steps).where(among(steps.c.run_id, locked), steps.c.name.startswith(WAIT, autoescape=True))
    for row in connection.execute(context.dialect.read_latest(wait_steps)).mappings() if locked else ():
        inboxes[row["run_id"]].add(sanitize_row(steps, row)[0])
    new: list[MessageRow] = []
    awaited: list[MessageRow] = []
    results: list[NextAttempt | Exception | None] = []
    woken: set[str] = set()
    for message in messages:
        inbox = inboxes.get(message.run_id)
        if inbox is None:
            results.append(RowLocked() if message.run_id in skipped else context.not_found(message.run_id))
            continue
        run = sanitize_row(runs, inbox.run)[0]
        state = RunState(run["state"])
        if message.key and message.key in inbox.keys:
            results.append(None)
        elif state in TERMINAL:
            results.append(
                RunStateConflict(f"Run {message.run_id} {describe_state(state)} and cannot receive messages.")
            )
        else:
            added = inbox.put(message, now)
            added["result"] = context.cipher.encrypt(run["job"], message.run_id, message.value)
            is_awaited = added["name"] in inbox.open
            (awaited if is_awaited else new).append(added)
            is_due = is_awaited and state is RunState.SCHEDULED
            results.append(NextAttempt(run["queue"], run["job"], run["id"], run["attempt"] + 1) if is_due else None)
            if is_due:
                woken.add(message.run_id)
    context.dialect.save_messages(connection, new, awaited)
    if woken:
        due = update(runs).where(among(runs.c.id, woken))
        connection.execute(due.values(available_at=now, partition_key="", seq=runs.c.seq + 1))
    return results


def restart_from_step(context: StoreContext, connection: Connection, step: str, old_id: str, new_id: str) -> None:
    """Make the run `new_id` start at a step of the run `old_id`.

    The two IDs may be equal. The new run gets the records of all earlier steps and
    every message that was sent to the old run. If `step` has no record, all recorded
    steps count as earlier.

    One of the steps to be repeated may have added runs to a batch that has since been
    sealed. In that case, the run starts at the step that created the batch.
    """
    query = select(steps).where(steps.c.run_id == old_id).order_by(steps.c.at, steps.c.name)
    rows = [dict(sanitize_row(steps, row)[0]) for row in context.fetch_all(connection, query)]
    check_decrypted(*(row[name] for row in rows for name in ("result", "error")))
    names = [row["name"] for row in rows]
    start = [*names, step].index(step)
    while True:
        kept = {name for name in names[:start] if not name.startswith(f"{step}/")}
        before = [row for row in rows if row["name"] in kept]
        after = [row for row in rows if row["name"] not in kept]
        created = _created_ids(after)
        sealed = find_sealed_parents(connection, created)
        batch_steps = [names.index(row["name"]) for row in before if sealed.intersection(_created_ids([row]))]
        if not batch_steps:
            break
        start = min(batch_steps)
    if created:
        detach_batches(connection, created)
    if old_id == new_id:
        connection.execute(delete(steps).where(steps.c.run_id == old_id, steps.c.name.in_(set(names) - kept)))
        # Free the idempotency keys so that the repeated steps create new runs. See `AttemptSteps.accept`.
        is_child = among(runs.c.id, created), runs.c.parent == old_id
        if created:
            connection.execute(update(runs).where(*is_child).values(idempotency_key=None, key_expires_at=None))
    elif before:
        copies = [row | {"run_id": new_id, "attempt": SENT if row["attempt"] == SENT else 0} for row in before]
        job = context.fetch_run_row(connection, new_id)["job"]
        connection.execute(insert(steps), [context.cipher.encrypt_row(job, new_id, row) for row in copies])
    sent = [
        Message(run_id=new_id, name=message_name(row["name"]), value=row["result"], key=row["key"])
        for row in after
        if row["attempt"] == SENT and not row["name"].startswith(RUN_WAIT)
    ]
    send(context, connection, sent)


def _created_ids(rows: Sequence[Row]) -> list[str]:
    """Return the IDs of the runs and batches that these steps created."""
    return [created_id for row in rows if DISPATCH in row["name"] for created_id in dispatched_ids(row["result"])]


def end_sleeps(connection: Connection, run_ids: Sequence[str], due: datetime) -> None:
    """Shorten the sleeps of these runs so that they end no later than `due`."""
    is_sleeping = steps.c.name.startswith(SLEEP, autoescape=True), steps.c.due_at > due
    connection.execute(update(steps).where(among(steps.c.run_id, run_ids), *is_sleeping).values(due_at=due))


def notify_parents(
    context: StoreContext, connection: Connection, ended: Collection[str] | None = None
) -> tuple[list[NextAttempt], set[str]]:
    """Send a message to each handler that is waiting for a run that has finished.

    Only the runs in `ended` are considered, or all finished runs if it is `None`.

    Returns:
        The runs that became due, and the IDs of the finished runs whose notification
            must be retried because a waiting run was locked.
    """
    other = runs.alias("other_runs")
    columns = (
        dependencies.c.depends_on_id,
        dependencies.c.dependent_id,
        other.c.state,
        other.c.result,
        other.c.reason,
        other.c.replayed_as,
    )
    query = select(*columns).outerjoin(other, other.c.id == dependencies.c.depends_on_id).limit(BATCH_SIZE)
    query = query.join(runs, runs.c.id == dependencies.c.dependent_id)
    query = query.where(runs.c.namespace == context.namespace, dependencies.c.input_fields == AWAITS_RESULT)
    query = query.where(or_(other.c.state.is_(None), other.c.state.in_(list(TERMINAL))))
    if ended is not None:
        query = query.where(among(dependencies.c.depends_on_id, ended))
    rows = context.fetch_all(connection, query, owners={"result": "depends_on_id"})
    rows = [row for row in rows if not is_encrypted(row["result"])]  # Leave these to a process with the key.
    messages: list[Message] = []
    deferred: set[str] = set()
    for row in rows:
        outcome = {"state": row["state"] or "deleted", "reason": row["reason"], "replayed_as": row["replayed_as"]}
        outcome["result"] = read_json_column(row, "result", object, [])
        # The result was checked when it was stored. Its wrapper must not count toward the size or depth limit.
        value = orjson.dumps(outcome).decode()
        messages.append(Message(run_id=row["dependent_id"], name=run_message(row["depends_on_id"]), value=value))
    results = send(context, connection, messages, skip_locked=True) if messages else []
    for row, result in zip(rows, results, strict=True):
        if isinstance(result, RowLocked):
            deferred.add(row["depends_on_id"])
        else:
            is_wait_row = (
                dependencies.c.depends_on_id == row["depends_on_id"],
                dependencies.c.dependent_id == row["dependent_id"],
            )
            connection.execute(delete(dependencies).where(*is_wait_row))
    return [result for result in results if isinstance(result, NextAttempt)], deferred


def wake_for_early_messages(context: StoreContext, connection: Connection, suspended: Sequence[Settlement]) -> set[str]:
    """Resume the runs that received their message while they were being suspended.

    The result contains the IDs of the resumed runs.
    """
    awaits = {settlement.claim.run_id: settlement.awaits for settlement in suspended}
    woken: set[str] = set()
    of_runs = among(steps.c.run_id, awaits)
    arrived = select(steps.c.run_id, steps.c.name).where(of_runs, steps.c.attempt == SENT)
    for run_id in {run_id for run_id, name in connection.execute(arrived) if name in awaits[run_id]}:
        due = {"state": RunState.QUEUED.value, "available_at": context.now(connection)}
        is_suspended = runs.c.id == run_id, runs.c.state == RunState.SCHEDULED.value
        if connection.execute(update(runs).where(*is_suspended).values(**due)).rowcount:
            woken.add(run_id)
    return woken


def _shift_canceled_wait(context: StoreContext, connection: Connection, fence: Fence, name: str) -> None:
    """Shift the messages of a canceled wait to the next waits with the same name."""
    of_run = steps.c.run_id == fence.run_id
    is_wait_step = steps.c.name.startswith(WAIT, autoescape=True)
    query = select(steps.c.run_id, *_COLUMNS).where(of_run, is_wait_step, exists().where(*fence_conditions(fence)))
    waits = {
        row["name"]: StepRecord(name=row["name"], result=row["result"], error=row["error"])
        for row in context.fetch_all(connection, query)
    }
    for old, new in shift_messages(waits, name):
        if new in waits and not waits[new].is_finished:
            connection.execute(delete(steps).where(of_run, steps.c.name == new))
        connection.execute(update(steps).where(of_run, steps.c.name == old).values(name=new))


def _lock_runs(
    context: StoreContext, connection: Connection, run_ids: Collection[str], *, skip_locked: bool
) -> tuple[dict[str, Row], set[str]]:
    """Lock these runs in ID order, and return their rows and the skipped IDs."""
    conditions = runs.c.namespace == context.namespace, among(runs.c.id, sorted(filter(may_be_id, run_ids)))
    query = select(runs.c.id, runs.c.state, runs.c.queue, runs.c.job, runs.c.attempt).where(*conditions)
    rows = connection.execute(query.order_by(runs.c.id).with_for_update(skip_locked=skip_locked)).mappings()
    locked: dict[str, Row] = {row["id"]: row for row in rows}
    existing = connection.execute(query).scalars() if skip_locked and len(locked) < len(run_ids) else ()
    return locked, set(existing).difference(locked)


def _step_to_row(fence: Fence, step: StepRecord, cipher: Cipher) -> StepRow:
    return StepRow(
        run_id=fence.run_id,
        attempt=fence.attempt,
        owner=fence.owner,
        name=step.name,
        result=cipher.encrypt(fence.job, fence.run_id, step.result),
        error=cipher.encrypt(fence.job, fence.run_id, step.error),
        due_at=step.due_at,
    )


class EarlyMessages:
    """The `SettleHook` for runs that get their message while being suspended."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        return [settlement for settlement in settlements if settlement.awaits]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> set[str]:
        return wake_for_early_messages(self._context, connection, settled)
