"""Steps: what runs have done and what they wait for, and the messages for them.

The n-th message of a name belongs to the n-th wait for that name, whoever comes first. Waits and messages are written
under a lock on the run's row, and so is the end of an attempt. So no message is lost while a run falls asleep.
"""

from __future__ import annotations

from collections import Counter, defaultdict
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
from actorjobs._model.claims import Fence, Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BLOCKED_UNTIL, Run, RunState, StepRecord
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
"""In the column `input_fields` of the table of waits, this marks a handler that sleeps until another run is over."""
BLOCKS_START = or_(dependencies.c.input_fields.is_(None), dependencies.c.input_fields != AWAITS_RESULT)
"""The condition for all other waits: those that keep a run from starting."""

_COLUMNS = tuple(steps.c[name] for name in ("name", "result", "error", "due_at", "at"))


@frozen
class Message:
    """A message for a run. `value` is JSON text. Of several messages with one `key` a run gets the first."""

    run_id: str
    name: str
    value: str
    key: str | None = None


class Steps(Repository):
    """`store.steps`."""

    def __init__(self, core: StoreContext, callers: UserTransactions) -> None:
        super().__init__(core)
        self._callers = callers

    async def save(self, items: Sequence[tuple[Fence, StepRecord]]) -> Sequence[bool | RowLocked]:
        """Record steps of running attempts. False where another attempt owns the run, or a message was there first.
        `RowLocked` for the steps of a run that begins a wait while another transaction has locked it."""
        waiting = {fence.run_id for fence, step in items if is_wait(step.name)}

        def work(connection: Connection) -> list[bool | RowLocked]:
            skipped = _lock(self._context, connection, waiting, skip_locked=True)[1] if waiting else ()
            saved = self._save(connection, [one for one in items if one[0].run_id not in skipped])
            return [RowLocked() if one.run_id in skipped else (one.run_id, step.name) in saved for one, step in items]

        return await self._context.database.write(work, only=None if waiting else "one statement")

    def _save(self, connection: Connection, items: Sequence[tuple[Fence, StepRecord]]) -> set[tuple[str, str]]:
        asked = [one for one in items if one[1].name.startswith(RUN_WAIT) and one[1].error is None]
        for fence, step in items:
            if step.error == ABANDONED and is_wait(step.name):
                _make_way(self._context, connection, fence, step.name)
        for fence, step in asked:  # who asks again, wants to know how that run is now
            told = steps.c.run_id == fence.run_id, steps.c.name == step.name, exists().where(*fence_conditions(fence))
            connection.execute(update(steps).where(*told).values(attempt=0))
        rows = [_row_of(fence, step, self._context.cipher) for fence, step in items]
        saved = self._context.dialect.save_steps(connection, rows) if rows else set[tuple[str, str]]()
        if asked:
            self._await_runs(connection, [(awaited_run_id(step.name), fence.run_id) for fence, step in asked])
        return saved

    def _await_runs(self, connection: Connection, pairs: Sequence[tuple[str, str]]) -> None:
        """Each pair has a run and a waiter. Record that the waiter gets a message when the run is over. If it is over
        already, send the message now."""
        new = [
            {"depends_on_id": after, "dependent_id": waiter, "input_fields": AWAITS_RESULT} for after, waiter in pairs
        ]
        connection.execute(self._context.dialect.insert_or_ignore(dependencies), new)
        notify_parents(self._context, connection, [after for after, _ in pairs])

    async def save_in(self, fence: Fence, step: StepRecord, tx: Transaction) -> bool:
        """The same in the caller's transaction. Of two that record the same step, only one can commit."""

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

        return await self._callers.run(tx, work)

    @reads
    def list_for_runs(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Mapping[str, StepRecord]]:
        """The steps of each of these runs by name, in the order in which they were recorded."""
        found: dict[str, dict[str, StepRecord]] = defaultdict(dict)
        query = select(steps.c.run_id, *_COLUMNS).where(among(steps.c.run_id, run_ids))
        for row in self._context.fetch_all(connection, query.order_by(steps.c.at, steps.c.name)):
            sound, _ = sanitize_row(steps, row)
            found[row["run_id"]][row["name"]] = StepRecord(**{column.name: sound[column.name] for column in _COLUMNS})
        return [found[run_id] for run_id in run_ids]

    @writes
    def send(self, connection: Connection, messages: Sequence[Message]) -> Sequence[str | Exception | None]:
        """Keep these messages, and wake the runs that wait for them. The answer is the queue of a run that is due now;
        or `RunNotFound`, `RunStateConflict` for a run that is over, `RowLocked` for one that is locked."""
        return send(self._context, connection, messages, skip_locked=True)

    async def send_in(self, message: Message, tx: Transaction) -> str | None:
        """The same in the caller's transaction. Returns the queue of a run that is due then."""
        return await self._callers.run(tx, lambda connection: self._send_one(connection, message))

    def send_sync(self, message: Message, tx: Transaction) -> str | None:
        """The same in a synchronous transaction, in the caller's thread."""
        return self._callers.run_sync(tx, lambda connection: self._send_one(connection, message))

    async def get_run_in(self, run_id: str, tx: Transaction) -> Run:
        """The run as the caller's transaction sees it, without its errors. `RunNotFound`."""
        return row_to_run(await self._callers.run(tx, lambda connection: self._context.row(connection, run_id)))

    def get_run_sync(self, run_id: str, tx: Transaction) -> Run:
        """The same in a synchronous transaction, in the caller's thread."""
        return row_to_run(self._callers.run_sync(tx, lambda connection: self._context.row(connection, run_id)))

    def _send_one(self, connection: Connection, message: Message) -> str | None:
        [answer] = send(self._context, connection, [message])
        if isinstance(answer, Exception):
            raise answer
        return answer


class _Inbox:
    """The messages for one run, and its waits for messages that have not come."""

    def __init__(self, run: Row) -> None:
        self.run = run
        self.open, self.taken, self.keys = set[str](), set[str](), set[str]()
        self.latest = EPOCH

    def add(self, step: Row) -> None:
        (self.taken if step["result"] or step["error"] else self.open).add(step["name"])
        self.keys.add(step["key"] or "")
        if step["at"] < BLOCKED_UNTIL:  # else it is damaged
            self.latest = max(step["at"], self.latest)

    def put(self, message: Message, now: datetime) -> MessageRow:
        """The row of one more message."""
        name = next(name for name in numbered_names(wait_key(message.name)) if name not in self.taken)
        self.latest = max(now, self.latest + MICROSECOND)  # so that the times show the order
        self.taken.add(name)
        self.keys.add(message.key or "")
        return MessageRow(run_id=message.run_id, name=name, result=message.value, key=message.key, at=self.latest)


def send(
    core: StoreContext, connection: Connection, messages: Sequence[Message], *, skip_locked: bool = False
) -> list[str | Exception | None]:
    """See `Steps.send`. Without `skip_locked` it waits for locks."""
    known, skipped = _lock(core, connection, {one.run_id for one in messages}, skip_locked=skip_locked)
    inboxes, now = {run_id: _Inbox(run) for run_id, run in known.items()}, core.now(connection)
    theirs = select(steps).where(among(steps.c.run_id, known), steps.c.name.startswith(WAIT, autoescape=True))
    for row in connection.execute(core.dialect.read_latest(theirs)).mappings() if known else ():
        inboxes[row["run_id"]].add(sanitize_row(steps, row)[0])
    new, awaited = list[MessageRow](), list[MessageRow]()
    answers, woken = list[str | Exception | None](), set[str]()
    for one in messages:
        inbox = inboxes.get(one.run_id)
        if inbox is None:
            answers.append(RowLocked() if one.run_id in skipped else core.not_found(one.run_id))
            continue
        run = sanitize_row(runs, inbox.run)[0]
        state = RunState(run["state"])
        if one.key and one.key in inbox.keys:
            answers.append(None)
        elif state in TERMINAL:
            answers.append(RunStateConflict(f"run {one.run_id} is {state}: nobody will read the message"))
        else:
            added = inbox.put(one, now)
            added["result"] = core.cipher.encrypt(run["job"], one.run_id, one.value)
            is_awaited = added["name"] in inbox.open
            (awaited if is_awaited else new).append(added)
            is_due = is_awaited and state is RunState.SCHEDULED
            answers.append(run["queue"] if is_due else None)
            if is_due:
                woken.add(one.run_id)
    core.dialect.save_messages(connection, new, awaited)
    if woken:
        due = update(runs).where(among(runs.c.id, woken))
        connection.execute(due.values(available_at=now, partition_key="", seq=runs.c.seq + 1))
    return answers


def restart_from_step(core: StoreContext, connection: Connection, step: str, old_id: str, new_id: str) -> None:
    """Let the run `new_id` begin at this step of the run `old_id`. Both may be the same run.

    It gets the records of the earlier steps, and all messages that were sent to the old run. If the step has no record,
    all recorded steps count as earlier. If the step, or a later one, has added to a batch that is sealed by now, the
    run begins at the step that made this batch.
    """
    query = select(steps).where(steps.c.run_id == old_id).order_by(steps.c.at, steps.c.name)
    rows = [dict(sanitize_row(steps, row)[0]) for row in core.fetch_all(connection, query)]
    check_decrypted(*(row[name] for row in rows for name in ("result", "error")))
    names = [row["name"] for row in rows]
    begin = [*names, step].index(step)
    while True:
        kept = {name for name in names[:begin] if not name.startswith(f"{step}/")}
        before = [row for row in rows if row["name"] in kept]
        after = [row for row in rows if row["name"] not in kept]
        made = _made_by(after)
        left = find_sealed_parents(connection, made)
        blocks = [names.index(row["name"]) for row in before if left.intersection(_made_by([row]))]
        if not blocks:
            break
        begin = min(blocks)
    if made:
        detach_batches(connection, made)
    if old_id == new_id:
        connection.execute(delete(steps).where(steps.c.run_id == old_id, steps.c.name.in_({*names} - kept)))
        # Their dispatches make new runs: see `AttemptSteps.accept`.
        own = among(runs.c.id, made), runs.c.parent == old_id
        if made:
            connection.execute(update(runs).where(*own).values(idempotency_key=None, key_expires_at=None))
    elif before:
        copies = [row | {"run_id": new_id, "attempt": SENT if row["attempt"] == SENT else 0} for row in before]
        job = core.row(connection, new_id)["job"]
        connection.execute(insert(steps), [core.cipher.encrypt_row(job, new_id, row) for row in copies])
    sent = [
        Message(run_id=new_id, name=message_name(row["name"]), value=row["result"], key=row["key"])
        for row in after
        if row["attempt"] == SENT and not row["name"].startswith(RUN_WAIT)
    ]
    send(core, connection, sent)


def _made_by(rows: Sequence[Row]) -> list[str]:
    """The runs and batches that these steps have made."""
    return [made for row in rows if DISPATCH in row["name"] for made in dispatched_ids(row["result"])]


def end_sleeps(connection: Connection, run_ids: Sequence[str], due: datetime) -> None:
    """Let handlers that sleep go on at this time."""
    are_asleep = steps.c.name.startswith(SLEEP, autoescape=True), steps.c.due_at > due
    connection.execute(update(steps).where(among(steps.c.run_id, run_ids), *are_asleep).values(due_at=due))


def notify_parents(
    core: StoreContext, connection: Connection, ended: Collection[str] | None = None
) -> tuple[Counter[str], set[str]]:
    """Send a message to each handler that sleeps until one of the `ended` runs is over. Without `ended`, do this for
    any runs that are over. Returns how many runs have become due, by queue, and the runs whose end has to be told again
    because a waiter is locked."""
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
    query = query.where(runs.c.namespace == core.namespace, dependencies.c.input_fields == AWAITS_RESULT)
    query = query.where(or_(other.c.state.is_(None), other.c.state.in_([*TERMINAL])))
    if ended is not None:
        query = query.where(among(dependencies.c.depends_on_id, ended))
    rows = core.fetch_all(connection, query, owners={"result": "depends_on_id"})
    rows = [row for row in rows if not is_encrypted(row["result"])]  # left to a process that has the key
    messages, deferred = list[Message](), set[str]()
    for row in rows:
        told = {"state": row["state"] or "deleted", "reason": row["reason"], "replayed_as": row["replayed_as"]}
        told["result"] = read_json_column(row, "result", object, [])
        # The result was checked when it was stored. Its wrapper must not count toward the size or depth limit.
        value = orjson.dumps(told).decode()
        messages.append(Message(run_id=row["dependent_id"], name=run_message(row["depends_on_id"]), value=value))
    answers = send(core, connection, messages, skip_locked=True) if messages else []
    for row, answer in zip(rows, answers, strict=True):
        if isinstance(answer, RowLocked):
            deferred.add(row["depends_on_id"])
        else:
            is_wait_row = (
                dependencies.c.depends_on_id == row["depends_on_id"],
                dependencies.c.dependent_id == row["dependent_id"],
            )
            connection.execute(delete(dependencies).where(*is_wait_row))
    return Counter(queue for queue in answers if isinstance(queue, str)), deferred


def wake_for_early_messages(core: StoreContext, connection: Connection, asleep: Sequence[Settlement]) -> set[str]:
    """Wake each of these runs whose message came while it was falling asleep. Returns their ids."""
    awaits, woken = {one.claim.run_id: one.awaits for one in asleep}, set[str]()
    theirs = among(steps.c.run_id, awaits)
    came = select(steps.c.run_id, steps.c.name).where(theirs, steps.c.attempt == SENT)
    for run_id in {run_id for run_id, name in connection.execute(came) if name in awaits[run_id]}:
        due = {"state": RunState.QUEUED.value, "available_at": core.now(connection)}
        is_asleep = runs.c.id == run_id, runs.c.state == RunState.SCHEDULED.value
        if connection.execute(update(runs).where(*is_asleep).values(**due)).rowcount:
            woken.add(run_id)
    return woken


def _make_way(core: StoreContext, connection: Connection, fence: Fence, name: str) -> None:
    """The handler has canceled this wait. Messages that have come belong to the next ones."""
    mine = steps.c.run_id == fence.run_id
    is_wait_step = steps.c.name.startswith(WAIT, autoescape=True)
    query = select(steps.c.run_id, *_COLUMNS).where(mine, is_wait_step, exists().where(*fence_conditions(fence)))
    known = {
        row["name"]: StepRecord(name=row["name"], result=row["result"], error=row["error"])
        for row in core.fetch_all(connection, query)
    }
    for old, new in shift_messages(known, name):
        if new in known and not known[new].is_finished:
            connection.execute(delete(steps).where(mine, steps.c.name == new))
        connection.execute(update(steps).where(mine, steps.c.name == old).values(name=new))


def _lock(
    core: StoreContext, connection: Connection, run_ids: Collection[str], *, skip_locked: bool
) -> tuple[dict[str, Row], set[str]]:
    """The rows of these runs, locked in the order of their ids, and the ids of those that were skipped."""
    mine = runs.c.namespace == core.namespace, among(runs.c.id, sorted(filter(may_be_id, run_ids)))
    query = select(runs.c.id, runs.c.state, runs.c.queue, runs.c.job).where(*mine)
    rows = connection.execute(query.order_by(runs.c.id).with_for_update(skip_locked=skip_locked)).mappings()
    locked: dict[str, Row] = {row["id"]: row for row in rows}
    there = connection.execute(query).scalars() if skip_locked and len(locked) < len(run_ids) else ()
    return locked, {*there}.difference(locked)


def _row_of(fence: Fence, step: StepRecord, cipher: Cipher) -> StepRow:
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
    """Wakes a run whose message arrived while it was being suspended."""

    def __init__(self, core: StoreContext) -> None:
        self._context = core

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        return [one for one in settlements if one.awaits]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> set[str]:
        return wake_for_early_messages(self._context, connection, settled)
