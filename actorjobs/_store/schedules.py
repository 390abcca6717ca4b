"""Schedules: their rows, and the transaction in which their ticks become runs."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime, timedelta
from functools import lru_cache, partial
from hashlib import sha256
from typing import Any, Final

from pydantic import ValidationError
from sqlalchemy import Connection, bindparam, case, delete, func, select, update

from actorjobs._codec import decode, encode
from actorjobs._codec.encryption import check_decrypted
from actorjobs._jobs import Schedule
from actorjobs._jobs.declare.schedule import envelope_for_tick
from actorjobs._jobs.partitions import limit_key
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import Accepted, Envelope, RunState
from actorjobs._model.timing import TickPlan, Timing, due_ticks, plan
from actorjobs._store.context import Repository, StoreContext, reads, sanitize_text, writes
from actorjobs._store.engine.dispatches import Dispatches
from actorjobs._store.limits.overrides import load_settings
from actorjobs._store.records import DueSchedules, RunSummary, ScheduleInfo, TickResult, WorkerMetadata
from actorjobs._store.schema.tables import runs, schedules, workers
from actorjobs._store.sql.rows import SUMMARY_COLUMNS, Row, parse_worker_metadata, row_to_summary, sanitize_row
from actorjobs._store.workflows import transitions as changes
from actorjobs.errors import DuplicateRun, IdempotencyConflict, PayloadInvalid, StoreUnavailable, UnknownSchedule

HELD_FOR: Final = timedelta(seconds=1)
"""How often a tick looks whether the run that it waits for is over."""
PUT_OFF_FOR: Final = timedelta(seconds=10)
"""How long a schedule with a problem rests. Another worker may not have that problem."""
PUT_TOGETHER: Final = 500
RELEASES_KNOWN: Final = 20
LONGEST_SECONDS: Final = 0.2
"""After a long time without workers it takes a while to find the missed ticks. Others wait for the transaction."""

_ACTIVE: Final = tuple(state.value for state in RunState if state not in TERMINAL)
_OF_ONE_RUN: Final = {"id", "traceparent", "baggage", "parent"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """The schedules that an application has in its code, by name, and a digest of them."""

    schedules: Mapping[str, Schedule]
    digest: str


def build_declaration(given: Sequence[Schedule]) -> Declaration:
    texts = [encode([one.name, asdict(one.timing), one.envelope.model_dump_json(exclude=_OF_ONE_RUN)]) for one in given]
    digest = sha256("".join(sorted(texts)).encode()).hexdigest()[:16]
    return Declaration(schedules={one.name: one for one in given}, digest=digest)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Step:
    """What to do with a schedule that is due: a plan and the runs for it, or the problem that prevents this."""

    row: Row
    plan: TickPlan | None = None
    runs: Sequence[Envelope] = ()
    cancels: bool = False
    last_error: str | None = None


class ScheduleStore(Repository):
    """`store.schedules`. Methods that take one name raise `UnknownSchedule` when the namespace has no such schedule."""

    def __init__(self, core: StoreContext, dispatches: Dispatches) -> None:
        super().__init__(core)
        self._dispatches = dispatches
        self._mine = schedules.c.namespace == core.namespace

    async def put(self, schedule: Schedule) -> Mapping[str, int]:
        """Write a schedule of its own. One that is there keeps its next tick, unless its times have changed: then it
        goes on from now. Returns the number of ticks that waited and are dropped with that, if any."""
        return await self._context.database.write(partial(self._put, {schedule.name: schedule}, None))

    async def declare(self, declaration: Declaration, *, redeclare: bool = False) -> Mapping[str, int]:
        """The same for all schedules that an application has in its code. If this is an older release, and workers of
        the newer one live, nothing changes. With `is_again`, schedules that somebody has deleted stay deleted."""
        dropped, given = dict[str, int](), [*declaration.schedules.values()]
        if redeclare:
            theirs = await self._context.database.read(partial(self._of_others, declaration.digest))
            given = [one for one in given if one.name in theirs]
        for start in range(0, len(given), PUT_TOGETHER):
            some = {one.name: one for one in given[start : start + PUT_TOGETHER]}
            dropped |= await self._context.database.write(partial(self._put, some, declaration.digest))
        return dropped

    def _of_others(self, release: str, connection: Connection) -> set[str]:
        """The schedules that follow another release."""
        query = select(schedules.c.name).where(self._mine, schedules.c.schedules_digest != release)
        return {*connection.execute(query).scalars()}

    def _put(self, given: Mapping[str, Schedule], release: str | None, connection: Connection) -> dict[str, int]:
        now, wanted = self._context.now(connection), {name: _written(one, release) for name, one in given.items()}
        query = select(schedules).where(self._mine).order_by(schedules.c.name)
        # Only what changes is locked, so that a worker starts also while another one stands still in a tick.
        for same in self._context.fetch_all(connection, query.where(schedules.c.name.in_(wanted))):
            if all(same[column] == value for column, value in wanted[same["name"]].items()):
                del wanted[same["name"]]
        locked = query.where(schedules.c.name.in_(wanted)).with_for_update()
        # Not decrypted, because these rows are compared with values in their stored form.
        known = {row["name"]: row for row in connection.execute(locked).mappings()} if wanted else {}
        newer = self._newer(connection, known.values(), release)
        new, dropped = list[dict[str, Any]](), dict[str, int]()
        for name, values in sorted(wanted.items()):
            row = known.get(name)
            if row is not None and row["schedules_digest"] in newer:
                continue
            older = (
                []
                if row is None
                else [one for one in (*_older(row), row["schedules_digest"]) if one not in (None, release)]
            )
            values["previous_digests"] = " ".join(older[-RELEASES_KNOWN:]) or None
            values["envelope"] = self._context.cipher.encrypt(given[name].envelope.job, name, values["envelope"])
            if row is None or _times_of(row["timing"]) != _times_of(values["timing"]):
                next_at = given[name].timing.next_after(now)
                is_paused = row is not None and row["due_at"] is None
                values.update(next_at=next_at, due_at=None if is_paused else next_at, last_error=None)
                if row is not None and not is_paused and (count := _due_of(row, now)):
                    dropped[name] = count
                    values["missed"] = row["missed"] + count
            if row is None:
                new.append({"namespace": self._context.namespace, "name": name, **values})
            elif any(row[column] != value for column, value in values.items()):
                self._change(connection, name, **values)
        if new:
            connection.execute(self._context.dialect.insert_or_ignore(schedules), new)
        return dropped

    def _newer(self, connection: Connection, rows: Collection[Row], release: str | None) -> set[str]:
        """The releases after this one that these schedules follow, and that living workers have."""
        newer = {row["schedules_digest"] for row in rows if release is not None and release in _older(row)} - {None}
        return newer & {metadata.schedules_digest for metadata in self._fleet(connection)} if newer else newer

    def _fleet(self, connection: Connection) -> Sequence[WorkerMetadata]:
        """What the living workers serve."""
        living = workers.c.namespace == self._context.namespace, workers.c.died_at.is_(None)
        fleet = map(parse_worker_metadata, connection.execute(select(workers.c.metadata).where(*living)).scalars())
        return [one for one in fleet if one is not None]

    @reads
    def get(self, connection: Connection, name: str) -> ScheduleInfo:
        return self._info(connection, name)

    @reads
    def envelope(self, connection: Connection, name: str) -> Envelope:
        """What each run of the schedule asks for."""
        return _envelope_of(self._row(connection, name))

    @writes
    def pause(self, connection: Connection, name: str, reason: str | None) -> ScheduleInfo:
        """Let it make no more runs."""
        self._row(connection, name, lock=True)
        self._change(connection, name, due_at=None, reason=sanitize_text(reason))
        return self._info(connection, name)

    @writes
    def resume(self, connection: Connection, name: str) -> ScheduleInfo:
        """Let a paused schedule go on from now. Ticks during the pause are not made up."""
        row = self._row(connection, name, lock=True)
        if row["due_at"] is None:
            next_at = _timing_of(row).next_after(self._context.now(connection))
            self._change(connection, name, next_at=next_at, due_at=next_at, reason=None)
        return self._info(connection, name)

    @writes
    def delete(self, connection: Connection, name: str) -> None:
        """Its runs stay."""
        self._row(connection, name, lock=True)
        connection.execute(delete(schedules).where(self._mine, schedules.c.name == name))

    @writes
    def record_run(self, connection: Connection, name: str, run_id: str) -> None:
        """Count a run that no tick has made as the last one, unless the last one is not over yet."""
        row = self._row(connection, name, lock=True)
        if not self._active(connection, [row]):
            self._change(connection, name, last_run=run_id)

    def _row(self, connection: Connection, name: str, *, lock: bool = False) -> Row:
        query = select(schedules).where(self._mine, schedules.c.name == name)
        row = self._context.fetch_one(connection, query.with_for_update() if lock else query)
        if row is None:
            raise UnknownSchedule(f"there is no schedule {name!r} in namespace {self._context.namespace!r}")
        return row

    def _info(self, connection: Connection, name: str) -> ScheduleInfo:
        [info] = self._infos(connection, [self._row(connection, name)])
        return info

    def _change(self, connection: Connection, name: str, **values: Any) -> None:
        connection.execute(update(schedules).where(self._mine, schedules.c.name == name).values(**values))

    @reads
    def due(self, connection: Connection) -> DueSchedules:
        """Which schedules have a tick that is due, and when the next one follows."""
        first = select(func.min(schedules.c.due_at)).where(self._mine)
        what = (schedules.c.name, schedules.c.is_declared)
        next_at, now = connection.execute(first).scalar(), self._context.now(connection)
        names: dict[str, bool] = {}
        if next_at is not None and next_at <= now:
            due = select(*what).where(self._mine, schedules.c.due_at <= now).order_by(schedules.c.due_at)
            names = {row.name: bool(row.is_declared) for row in connection.execute(due)}
            next_at = connection.execute(first.where(schedules.c.due_at > now)).scalar()
        return DueSchedules(names=names, next_due=None if next_at is None else (next_at - now).total_seconds())

    @reads
    def overdue(self, connection: Connection) -> Mapping[str, float]:
        """Return the number of seconds by which each late schedule is overdue.

        A paused schedule is not late, nor is a tick that workers hold back for the previous run.
        """
        now = self._context.now(connection)
        # A failing schedule is postponed repeatedly, so only its nominal time shows the delay.
        since = case((schedules.c.last_error.is_(None), schedules.c.due_at), else_=schedules.c.next_at)
        query = select(schedules.c.name, since).where(self._mine, schedules.c.due_at.is_not(None), since < now)
        return {name: (now - at).total_seconds() for name, at in connection.execute(query)}

    async def tick(self, names: Sequence[str]) -> Sequence[TickResult]:
        """Make the runs of those that are due, and move the schedules on, in one transaction.

        Schedules that another worker has in hand are left to it. If one of them makes the transaction fail, the others
        are tried without it: then there is an answer for each transaction."""
        try:
            return [await self._context.database.write(lambda connection: self._tick(connection, names))]
        except StoreUnavailable:
            raise
        except Exception as error:
            if len(names) > 1:
                half = len(names) // 2
                return [*await self.tick(names[:half]), *await self.tick(names[half:])]
            problem = _text_of(error)
        return [await self._context.database.write(lambda connection: self._put_off(connection, names[0], problem))]

    def _put_off(self, connection: Connection, name: str, problem: str) -> TickResult:
        row = self._row(connection, name, lock=True)
        self._change(connection, name, due_at=self._context.now(connection) + PUT_OFF_FOR, last_error=problem)
        return TickResult(errors={} if row["last_error"] == problem else {name: problem})

    def _tick(self, connection: Connection, names: Sequence[str]) -> TickResult:
        now = self._context.now(connection)
        due = select(schedules).where(self._mine, schedules.c.name.in_(names), schedules.c.due_at <= now)
        locked = due.order_by(schedules.c.name).with_for_update(skip_locked=True)
        rows = [sanitize_row(schedules, row)[0] for row in self._context.fetch_all(connection, locked)]
        if not rows:
            return TickResult()
        active = self._active(connection, rows)
        settings = load_settings(connection, self._context.namespace)
        paused = {one.key for one in settings if one.rule.is_paused}
        until = time.monotonic() + LONGEST_SECONDS
        steps: list[_Step] = []
        for row in rows:
            steps.append(_step(row, now, paused, is_active=row["last_run"] in active))
            if time.monotonic() >= until:
                break
        canceled = self._cancel(connection, [step.row["last_run"] for step in steps if step.cancels], now)
        made = [run for step in steps for run in step.runs]
        given = self._dispatches.accept_each(connection, made) if made else []
        answers = {run.id: _taken(answer) for run, answer in zip(made, given, strict=True)}
        after = [_after(step, answers, now) for step in steps]
        connection.execute(update(schedules).where(self._mine, schedules.c.name == bindparam("of")), after)
        accepted = [(run, answer) for run in made if isinstance(answer := answers[run.id], Accepted)]
        told = {step.row["name"]: step.row["last_error"] for step in steps}
        return TickResult(
            runs=[run for run, _ in accepted],
            results=[answer for _, answer in accepted],
            canceled=canceled,
            missed={step.row["name"]: count for step in steps if (count := _missed(step, answers))},
            errors={new["of"]: new["last_error"] for new in after if new["last_error"] not in (None, told[new["of"]])},
        )

    def _active(self, connection: Connection, rows: Iterable[Row]) -> set[str]:
        """The last runs of these schedules that are not over."""
        ids = [row["last_run"] for row in rows if row["last_run"] is not None]
        query = select(runs.c.id).where(runs.c.id.in_(ids), runs.c.state.in_(_ACTIVE))
        return set(connection.execute(query).scalars()) if ids else set()

    def _cancel(self, connection: Connection, run_ids: Sequence[str], now: datetime) -> list[RunSummary]:
        if not run_ids:
            return []
        query = select(*(runs.c[name] for name in SUMMARY_COLUMNS)).where(runs.c.id.in_(run_ids)).order_by(runs.c.id)
        rows = connection.execute(query.with_for_update()).mappings().all()
        changed = [
            row_to_summary(row)
            for row in changes.cancel(connection, rows, now, "its schedule makes the next run", None)
        ]
        return [replace(mark, state=RunState.CANCELED) if mark.state in WAITING else mark for mark in changed]

    @reads
    def list(self, connection: Connection) -> Sequence[ScheduleInfo]:
        """All schedules, by name."""
        query = select(schedules).where(self._mine).order_by(schedules.c.name)
        return self._infos(connection, self._context.fetch_all(connection, query))

    def _infos(self, connection: Connection, rows: Sequence[Row]) -> Sequence[ScheduleInfo]:
        served = set[str]()
        if any(row["is_declared"] for row in rows):
            served = {name for one in self._fleet(connection) for name in one.schedules}
        return [_info_of(row, has_worker=not row["is_declared"] or row["name"] in served) for row in rows]


def _written(schedule: Schedule, release: str | None) -> dict[str, Any]:
    """The columns that say what a schedule is."""
    return {
        "timing": encode(asdict(schedule.timing), what="timing"),
        "envelope": schedule.envelope.model_dump_json(exclude=_OF_ONE_RUN),
        "is_declared": release is not None,
        "schedules_digest": release,
    }


def _step(row: Row, now: datetime, paused: Collection[str], *, is_active: bool) -> _Step:
    """An error in one schedule, such as a time zone that is missing on this machine, does not stop the others. `paused`
    are keys of limits: the ticks of a tenant that is paused count as missed."""
    try:
        timing, was_held = _timing_of(row), row["last_error"] is None and row["due_at"] > row["next_at"]
        planned = plan(timing, row["next_at"], now, is_active=is_active, was_held=was_held)
        envelope = _envelope_of(row)
        if envelope.tenant is not None and limit_key("tenant", envelope.tenant) in paused:
            return _Step(row=row, last_error=f"tenant {envelope.tenant} is paused")
        made = [envelope_for_tick(tick, row["name"], timing, envelope) for tick in planned.runs]
    except Exception as error:
        return _Step(row=row, last_error=_text_of(error))
    cancels = is_active and bool(made) and timing.overlap == "cancel_running"
    return _Step(row=row, plan=planned, runs=made, cancels=cancels)


def _taken(answer: Accepted | Exception) -> Accepted | Exception:
    """A run that is there already is as good as a new one."""
    if isinstance(answer, IdempotencyConflict | DuplicateRun):
        return Accepted(run_id=answer.run_id, existing=True)
    return answer


def _missed(step: _Step, answers: Mapping[str, Accepted | Exception]) -> int:
    """The ticks that made no run, also because another one has the place of a unique run."""
    given = [answers[run.id] for run in step.runs if run.unique is not None]
    merged = sum(isinstance(answer, Accepted) and answer.existing for answer in given)
    return 0 if step.plan is None else step.plan.missed + merged


def _after(step: _Step, given: Mapping[str, Accepted | Exception], now: datetime) -> dict[str, Any]:
    """The columns that the row gets, with its name as `of`."""
    answers = [given[run.id] for run in step.runs]
    kept = {name: step.row[name] for name in ("next_at", "last_tick_at", "last_run", "missed")}
    refused = next((_text_of(answer) for answer in answers if isinstance(answer, Exception)), step.last_error)
    if step.plan is None or refused is not None:
        return kept | {"of": step.row["name"], "due_at": now + PUT_OFF_FOR, "last_error": refused}
    next_at = step.plan.next_at
    moved: dict[str, Any] = {
        "next_at": next_at,
        "due_at": now + HELD_FOR if step.plan.is_held else next_at,
        "last_error": None,
    }
    if answers and isinstance(last := answers[-1], Accepted):
        moved |= {"last_tick_at": step.plan.runs[-1], "last_run": last.run_id}
    return kept | {"of": step.row["name"], "missed": kept["missed"] + _missed(step, given)} | moved


def _text_of(error: Exception) -> str:
    return sanitize_text(f"{type(error).__name__}: {error}") or ""


def _timing_of(row: Row) -> Timing:
    return _timing(row["timing"])


@lru_cache(maxsize=10_000)
def _timing(text: str) -> Timing:
    return Timing(**decode(text))


def _older(row: Row) -> Sequence[str]:
    """The releases before the one that the schedule follows."""
    return str(row["previous_digests"] or "").split()


def _due_of(row: Row, now: datetime) -> int:
    """How many ticks are due, and have made no run yet."""
    try:
        return 0 if row["next_at"] > now else due_ticks(_timing_of(row), row["next_at"], now)[2]
    except Exception:  # the old times cannot be read
        return 0


def _times_of(timing: str) -> list[Any] | None:
    """What decides when a schedule ticks. None if that cannot be read."""
    try:
        return [decode(timing)[name] for name in ("cron", "tz", "every")]
    except (PayloadInvalid, LookupError, TypeError):
        return None


def _envelope_of(row: Row) -> Envelope:
    """`PayloadInvalid` for a damaged row. (The error of pydantic would repeat the payload.)"""
    check_decrypted(str(row["envelope"]))
    try:
        return Envelope.model_validate_json(row["envelope"])
    except ValidationError:
        raise PayloadInvalid("its envelope cannot be read: delete it, or restart a worker that declares it") from None


def scheduled_job_name(envelope: str) -> str:
    """The job of a stored envelope. Empty if that is damaged."""
    try:
        return _envelope_of({"envelope": envelope}).job
    except PayloadInvalid:
        return ""


def _info_of(row: Row, *, has_worker: bool) -> ScheduleInfo:
    """A damaged schedule makes no runs, and its `problem` says why."""
    row, corruption = sanitize_row(schedules, row)
    asked: dict[str, Any] = {"job": "", "queue": ""}
    try:
        envelope = _envelope_of(row)
        asked = asdict(_timing_of(row)) | {
            name: getattr(envelope, name) for name in ("job", "queue", "tenant", "payload")
        }
    except Exception as error:
        corruption.append(_text_of(error))
    is_paused = row["due_at"] is None
    return ScheduleInfo(
        **{name: row[name] for name in ("name", "reason", "last_tick_at", "last_run", "missed")},
        **asked,
        last_error="; ".join(corruption) or row["last_error"],
        next_at=None if is_paused else row["next_at"],
        is_paused=is_paused,
        is_declared=bool(row["is_declared"]),
        has_worker=has_worker,
    )
