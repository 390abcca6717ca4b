"""Runs as people and programs look at them and manage them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import ColumnElement, Connection, bindparam, delete, func, select, union_all

from actorjobs._codec.encryption import ENCRYPTED, is_encrypted
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING, advance
from actorjobs._model.run import (
    BLOCKED_UNTIL,
    After,
    Attempt,
    Envelope,
    HistoryEntry,
    Run,
    RunFilter,
    RunState,
    Transition,
)
from actorjobs._store.context import Repository, StoreContext, delete_runs, reads, writes
from actorjobs._store.records import RunCounts, RunPage, RunSummary
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import (
    LISTED_SQL,
    RUNNING_SQL,
    WAITING_SQL,
    as_indexed,
    attempts,
    audit_log,
    dependencies,
    events,
    operations,
    runs,
)
from actorjobs._store.search.filters import matching
from actorjobs._store.search.history import build_history
from actorjobs._store.search.pagination import ID_BATCH_SIZE, Scan, check_cursor
from actorjobs._store.sql.new_rows import may_be_id
from actorjobs._store.sql.rows import (
    SUMMARY_COLUMNS,
    Row,
    current_attempt,
    from_json,
    row_to_attempt,
    row_to_envelope,
    row_to_run,
    row_to_summary,
    sanitize_row,
)
from actorjobs._store.workflows import transitions as changes
from actorjobs._store.workflows.batches import count_deleted, leave_batches
from actorjobs._store.workflows.steps import BLOCKS_START, end_sleeps, restart_from_step
from actorjobs._store.workflows.successors import transfer_keys
from actorjobs.errors import DuplicateRun, RunNotFound, RunStateConflict, ValueRejected

COUNTED_AT_ONCE = 1000
_MINE = runs.c.namespace == bindparam("namespace"), among(runs.c.id)
_RUNS, _STATES = select(runs).where(*_MINE), select(runs.c.id, runs.c.state).where(*_MINE)


class RunStore(Repository):
    """`store.runs`. Methods that take one run raise `RunNotFound` when the namespace has no such run."""

    def __init__(self, core: StoreContext) -> None:
        super().__init__(core)
        self.transactions = core.requests

    @reads
    def get(self, connection: Connection, run_id: str) -> Run:
        return self._get(connection, run_id)

    def _get(self, connection: Connection, run_id: str) -> Run:
        [run] = self._context.load_runs(connection, [self._context.row(connection, run_id)])
        return run

    async def get_each(self, run_ids: Sequence[str], *, for_all: bool = False) -> Sequence[Run | RunNotFound]:
        """The same for many runs, in the order of `run_ids`. With `for_all` the read does not queue behind other
        requests. That is for the one task that reads for all callers."""
        mine = {"namespace": self._context.namespace, "ids": [*filter(may_be_id, run_ids)]}
        read = self._context.database.read if for_all else self._context.requests.read
        loaded = await read(lambda connection: self._context.fetch_runs(connection, _RUNS, mine))
        found = {run.id: run for run in loaded}
        return [found.get(run_id) or self._context.not_found(run_id) for run_id in run_ids]

    @reads
    def envelope(self, connection: Connection, run_id: str) -> Envelope:
        """What was asked for when the run was dispatched, without its key: a replay starts from this. If the run waited
        for others and has not started, the replay waits for them, too."""
        envelope = row_to_envelope(self._context.row(connection, run_id))
        query = select(dependencies.c.depends_on_id, dependencies.c.input_fields).where(
            dependencies.c.dependent_id == run_id
        )
        after = tuple(
            After(id=row.depends_on_id, input_fields=from_json(row.input_fields)) for row in connection.execute(query)
        )
        return envelope.model_copy(update={"after": after}) if after else envelope

    async def states(self, run_ids: Sequence[str]) -> Mapping[str, RunState]:
        """The states of these runs; ids that do not exist are left out. For a single caller, who asks for all
        others."""
        ids, namespace = [*filter(may_be_id, run_ids)], self._context.namespace
        parts = [{"namespace": namespace, "ids": ids[start : start + 5000]} for start in range(0, len(ids), 5000)]
        rows = await self._context.database.read(
            lambda c: [row for one in parts for row in c.execute(_STATES, one).all()]
        )
        return {run_id: RunState(state) for run_id, state in rows}

    async def count_by_state(self, where: RunFilter) -> Mapping[RunState, int]:
        """How many runs match, for every state there is."""
        matches = matching(self._context, where)

        def work(connection: Connection) -> dict[RunState, int]:
            numbers = select(runs.c.state, func.count()).where(matches).group_by(runs.c.state)
            # In one statement, because a run may go from one part to another between two.
            query = union_all(*(numbers.where(*part) for part in _countable_parts(where)))
            counted = {row[0]: row[1] for row in connection.execute(query)}
            return {state: counted.get(state.value, 0) for state in RunState}

        try:
            return await self._context.requests.read(work)
        except ValueRejected:  # some payload is not JSON: a list goes past it
            counts, cursor, is_begun = dict.fromkeys(RunState, 0), None, False
            while cursor is not None or not is_begun:
                page = await self.list(where, limit=COUNTED_AT_ONCE, cursor=cursor)
                cursor, is_begun = page.cursor, True
                for run in page:
                    counts[run.state] += 1
            return counts

    @reads
    def count_ahead(self, connection: Connection, run: Run, most: int) -> int:
        """How many due runs of its queue, with the same limits if it has any, go before this waiting one. Counted up to
        `most`."""
        partition_key = select(runs.c.partition_key).where(runs.c.id == run.id).scalar_subquery()
        mine = (runs.c.namespace == self._context.namespace, as_indexed(WAITING_SQL), runs.c.queue == run.queue)
        line = (*mine, runs.c.partition_key == partition_key)
        is_due = runs.c.available_at <= self._context.now(connection)
        urgent = select(runs.c.id).where(*line, runs.c.priority > run.priority, is_due)
        is_earlier = runs.c.available_at < run.available_at
        earlier = select(runs.c.id).where(*line, runs.c.priority == run.priority, is_earlier, is_due)
        found = [row for query in (urgent, earlier) for row in connection.execute(query.limit(most))]
        return min(len(found), most)

    @reads
    def waiting(self, connection: Connection, queue: str, most: int) -> Sequence[Run]:
        """Up to `most` runs that wait in this queue, as its index has them: by lane, priority and when they are due."""
        line = (runs.c.namespace == self._context.namespace, as_indexed(WAITING_SQL), runs.c.queue == queue)
        index_hint = self._context.dialect.index_hint(select(runs).where(*line).limit(most), runs, "actorjobs_runs_due")
        return self._context.fetch_runs(connection, index_hint)

    async def due_with_unknown_jobs(self, queue: str, jobs: Collection[str], most: int) -> Sequence[Run]:
        """Up to `most` runs whose job is none of `jobs`, among the first thousand that are due in this queue."""
        line = (runs.c.namespace == self._context.namespace, as_indexed(WAITING_SQL), runs.c.queue == queue)

        def work(connection: Connection) -> Sequence[Run]:
            is_due = runs.c.available_at <= self._context.now(connection)
            first = select(runs).where(*line, is_due).limit(1000).subquery()
            query = select(first).where(first.c.job.not_in(sorted(jobs))).limit(most)
            return self._context.fetch_runs(connection, query)

        return await self._context.database.read(work)

    @reads
    def summaries(self, connection: Connection, run_ids: Sequence[str], limit: int) -> Sequence[RunSummary]:
        """The marks of these runs, of the newest `limit` runs, and of up to `limit` runs that wait and that run."""
        mine = select(*(runs.c[name] for name in SUMMARY_COLUMNS)).where(runs.c.namespace == self._context.namespace)
        edge = select(runs.c.id).order_by(runs.c.id.desc()).offset(limit - 1).limit(1)
        oldest = connection.execute(edge).scalar()
        newest = mine.order_by(runs.c.id.desc()).limit(limit)
        found = [mine.where(as_indexed(condition)).limit(limit) for condition in (WAITING_SQL, RUNNING_SQL)]
        found.append(newest if oldest is None else newest.where(runs.c.id >= oldest))
        marks = {row["id"]: row_to_summary(row) for query in found for row in connection.execute(query).mappings()}
        others = [run_id for run_id in run_ids if run_id not in marks and may_be_id(run_id)]
        for start in range(0, len(others), ID_BATCH_SIZE):
            query = mine.where(runs.c.id.in_(others[start : start + ID_BATCH_SIZE]))
            marks |= {row["id"]: row_to_summary(row) for row in connection.execute(query).mappings()}
        return [*marks.values()]

    @reads
    def recent_unencrypted_jobs(self, connection: Connection) -> Sequence[str]:
        """The jobs of those among the newest thousand runs that should be encrypted, and are not."""
        begin = func.substr(runs.c.payload, 1, len(ENCRYPTED))
        newest = select(runs.c.namespace, runs.c.job, begin).order_by(runs.c.id.desc()).limit(1000)
        plain = {
            job
            for at, job, text in connection.execute(newest)
            if at == self._context.namespace and not is_encrypted(text)
        }
        return sorted(name for name, job in self._context.cipher.jobs.items() if name in plain and job.encrypt)

    @reads
    def change_token(self, connection: Connection) -> str:
        """A text that changes whenever runs are accepted, start or end, or people change something. It costs a few
        looks into indexes."""
        mine = runs.c.namespace == self._context.namespace
        running = select(func.count(), func.max(runs.c.claimed_at)).where(mine, as_indexed(RUNNING_SQL))
        newest = (select(func.max(table.c.id)) for table in (runs, events, audit_log))
        seen = select(func.max(operations.c.seen_at)).where(operations.c.namespace == self._context.namespace)
        found = [connection.execute(query).first() for query in (running, *newest, seen)]
        return " ".join(str(value) for row in found for value in row or ())

    async def attempts(self, run_id: str) -> Sequence[Attempt]:
        """The attempts of a run, the current one at the end."""
        return (await self.with_attempts(run_id))[1]

    @reads
    def with_attempts(self, connection: Connection, run_id: str) -> tuple[Run, Sequence[Attempt]]:
        """A run with its attempts."""
        run = row_to_run(self._context.row(connection, run_id))
        if not run.attempt:
            return run, []
        ended = [row_to_attempt(row, run.trace_id) for row in _attempt_rows(self._context, connection, run_id)]
        return run, [*ended, current_attempt(run)] if run.state is RunState.RUNNING else ended

    @reads
    def history(self, connection: Connection, run_id: str) -> Sequence[HistoryEntry]:
        """Everything that happened to a run, in order."""
        noted = select(events).where(events.c.run_id == run_id).order_by(events.c.id)
        run = row_to_run(self._context.row(connection, run_id))
        ended = _attempt_rows(self._context, connection, run_id)
        return build_history(run, ended, connection.execute(noted).mappings().all())

    @writes
    def cancel(self, connection: Connection, run_id: str, reason: str | None, by: str | None) -> Run:
        """Cancel a waiting run at once, and ask a running one to end. A run that has ended stays as it is."""
        row = self._context.row(connection, run_id, lock=True)
        changes.cancel(connection, [row], self._context.now(connection), reason, by)
        return self._get(connection, run_id)

    @writes
    def cancel_many(
        self, connection: Connection, run_ids: Sequence[str], reason: str | None, by: str | None
    ) -> Sequence[Run | None]:
        """The same for a group, in one transaction; None for a run that is gone, has ended, or is being canceled."""
        rows = self._locked(connection, run_ids)
        changed = changes.cancel(connection, rows, self._context.now(connection), reason, by)
        return self._reread(connection, run_ids, changed)

    @writes
    def reopen(
        self, connection: Connection, run_id: str, reason: str | None, by: str | None, from_step: str | None = None
    ) -> Run:
        """Give a run another attempt, which does the steps from this one on again. `RunStateConflict` unless
        dead-lettered, canceled or expired; `DuplicateRun` when another run has the place of this unique one."""
        row = self._context.row(connection, run_id, lock=True)
        advance(RunState(row["state"]), Transition.REOPEN)
        refused = changes.reopen(connection, [row], self._context.now(connection), reason, by)
        if refused:
            raise refused[row["id"]]
        if from_step is not None:
            restart_from_step(self._context, connection, from_step, run_id, run_id)
        return self._get(connection, run_id)

    @writes
    def reopen_many(
        self, connection: Connection, run_ids: Sequence[str], reason: str | None, by: str | None
    ) -> Sequence[Run | DuplicateRun | None]:
        """The same for a group, in one transaction; None where the state does not allow it or the run is gone. The
        batch of a run whose unique place another one has now waits for that one."""
        rows = [row for row in self._locked(connection, run_ids) if RunState(row["state"]) in REOPENABLE]
        refused = changes.reopen(connection, rows, self._context.now(connection), reason, by)
        for row in rows:
            if row["id"] in refused and row["batch"] is not None and row["replayed_as"] is None:
                twin = refused[row["id"]].run_id
                if twin not in ("", row["id"]):
                    transfer_keys(self._context, connection, row, {"id": twin})
        found = self._reread(connection, run_ids, [row for row in rows if row["id"] not in refused])
        return [refused.get(run_id) or run for run_id, run in zip(run_ids, found, strict=True)]

    def _locked(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Row]:
        """Those of the runs that exist, locked in the order of their ids, so that two groups never block each other."""
        ids = [*filter(may_be_id, run_ids)]
        mine = select(runs).where(runs.c.namespace == self._context.namespace, runs.c.id.in_(ids))
        return self._context.fetch_all(connection, mine.order_by(runs.c.id).with_for_update())

    def _reread(self, connection: Connection, run_ids: Sequence[str], changed: Sequence[Row]) -> Sequence[Run | None]:
        """The runs that were changed, in the order of `run_ids`; None in the place of the others."""
        if not changed:
            return [None] * len(run_ids)
        query = select(runs).where(runs.c.id.in_([row["id"] for row in changed]))
        found = {run.id: run for run in self._context.fetch_runs(connection, query)}
        return [found.get(run_id) for run_id in run_ids]

    @writes
    def reschedule(self, connection: Connection, run_id: str, run_at: datetime, by: str | None) -> Run:
        """Make a run due at another time, also if it waits for others. `RunStateConflict` unless it waits,
        `DuplicateRun` when another run has the place of a unique one that has waited for others."""
        row = self._context.row(connection, run_id, lock=True)
        advance(RunState(row["state"]), Transition.RESCHEDULE)
        for duplicate in self._move(connection, [row], run_at, by).values():
            raise duplicate
        connection.execute(delete(dependencies).where(dependencies.c.dependent_id == row["id"], BLOCKS_START))
        return self._get(connection, run_id)

    @writes
    def reschedule_many(
        self, connection: Connection, run_ids: Sequence[str], run_at: datetime | None, by: str | None
    ) -> Sequence[Run | DuplicateRun | None]:
        """The same for a group, in one transaction, or now without a time. None for runs that do not wait any more, and
        for those that wait for others."""
        rows = [row for row in self._locked(connection, run_ids) if RunState(row["state"]) in WAITING]
        rows = [row for row in rows if row["available_at"] < BLOCKED_UNTIL]
        refused = self._move(connection, rows, run_at, by)
        found = self._reread(connection, run_ids, [row for row in rows if row["id"] not in refused])
        return [refused.get(run_id) or run for run_id, run in zip(run_ids, found, strict=True)]

    def _move(
        self, connection: Connection, rows: Sequence[Row], run_at: datetime | None, by: str | None
    ) -> dict[str, DuplicateRun]:
        """Make waiting runs due at another time. Returns, by id, the unique runs whose place another run has."""
        now = self._context.now(connection)
        due = now if run_at is None else max(run_at.astimezone(UTC), now)
        refused = changes.reschedule(connection, rows, due, now, by)
        end_sleeps(connection, [row["id"] for row in rows if row["id"] not in refused], due)
        return refused

    @writes
    def delete(self, connection: Connection, run_id: str) -> None:
        """`RunStateConflict` while the run is running, unless it is damaged: then its attempt may never end."""
        row = self._context.row(connection, run_id, lock=True)
        if not _may_be_deleted(row):
            raise RunStateConflict(f"run {run_id} is running: cancel it first, then delete it")
        count_deleted(connection, [row])
        leave_batches(self._context, connection, [run_id])
        delete_runs(connection, [run_id])

    @writes
    def delete_many(
        self, connection: Connection, run_ids: Sequence[str], *, fail_batches: bool = True
    ) -> Sequence[bool]:
        """Delete runs in one transaction. The result is `False` for a run that is missing or running.

        Without `fail_batches`, a batch continues without its deleted waiting runs.
        """
        idle = {row["id"]: row for row in self._locked(connection, run_ids) if _may_be_deleted(row)}
        if idle:
            counted = [row for row in idle.values() if fail_batches or row["state"] == RunState.SUCCEEDED]
            count_deleted(connection, counted)
            leave_batches(self._context, connection, sorted(idle))
            delete_runs(connection, sorted(idle))
        return [run_id in idle for run_id in run_ids]

    async def list(
        self,
        where: RunFilter,
        *,
        limit: int,
        cursor: str | None,
        oldest_first: bool = False,
        seconds: float | None = None,
    ) -> RunPage:
        """One page in the order of the ids. It looks for about so many seconds, by default one, and then gives what it
        has, with a cursor."""
        scan = Scan(self._context, where, oldest_first=oldest_first)
        return await scan.page(limit=limit, cursor=check_cursor(cursor), seconds=seconds)

    async def counts(self, where: RunFilter, *, most: int, seconds: float | None = None) -> RunCounts:
        """Count the newest `most` runs that match, or as many as are found in this time."""
        return await Scan(self._context, where, oldest_first=False).counts(most=most, seconds=seconds)

    async def find_by_suffix(self, characters: str, *, most: int, seconds: float) -> tuple[Sequence[str], bool]:
        """Up to `most` ids that end with these characters, the newest first, and whether all runs were looked at."""
        scan = Scan(self._context, RunFilter(), oldest_first=False)
        return await scan.find_by_suffix(characters, most=most, seconds=seconds)


def _may_be_deleted(row: Row) -> bool:
    return row["state"] != RunState.RUNNING or bool(sanitize_row(runs, row)[1])


def _attempt_rows(core: StoreContext, connection: Connection, run_id: str) -> Sequence[Row]:
    query = select(attempts).where(attempts.c.run_id == run_id).order_by(attempts.c.number)
    return core.fetch_all(connection, query)


def _countable_parts(where: RunFilter) -> Sequence[Sequence[ColumnElement[Any]]]:
    """The runs in parts that have an index of their own, where that helps."""
    states = where.state or tuple(RunState)
    is_by_state = where == RunFilter(state=where.state)
    if where.batch is not None or (RunState.SUCCEEDED in states and not is_by_state):
        return [()]
    parts = ((WAITING, WAITING_SQL), ({RunState.RUNNING}, RUNNING_SQL), (TERMINAL, LISTED_SQL))
    return [
        (as_indexed(condition), runs.c.state.in_([state.value for state in part.intersection(states)]))
        for part, condition in parts
        if part.intersection(states)
    ]
