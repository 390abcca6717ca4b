"""The checks of `actorjobs doctor`: settings, store, workers and runs that do not go on.

Each check returns findings and does not raise for what it finds. `repair` does what every worker does.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, TypeAlias

from actorjobs._admin.diagnostics.explain import (
    LIMITED,
    STOPPED,
    UNAVAILABLE,
    RunSnapshot,
    find_claim_obstacles,
    format_duration,
    get_status,
    list_running,
    load_snapshot,
)
from actorjobs._brokers.notifier import Notifier
from actorjobs._engine.events import Subscriber
from actorjobs._engine.services import Services
from actorjobs._model.claims import Settlement
from actorjobs._model.run import Observation, Run, RunFilter, RunState
from actorjobs._store import Store
from actorjobs._store.records import QueueInfo, WorkerInfo, WorkerMetadata, active_metadata
from actorjobs._worker.lease import CLAIM_WITHIN_SECONDS, Lease, has_died
from actorjobs._worker.maintenance.rescue import rescue
from actorjobs._worker.maintenance.retention import expire
from actorjobs.errors import BrokerUnavailable, EncryptionKeyMissing, StoreUnavailable

Level: TypeAlias = Literal["ok", "warning", "error"]

MOST_RUNS: Final = 1000
"""How many runs of a queue are examined."""
CLOCK_WARNING_SECONDS: Final = 2.0
CLOCK_ERROR_SECONDS: Final = 60.0
LOW_DISK_BYTES: Final = 1 << 30
NO_DISK_BYTES: Final = 100 << 20
LATE_SECONDS: Final = 60.0
VERY_LATE_SECONDS: Final = 600.0
BLOCKED_SECONDS: Final = 0.6
DAY: Final = timedelta(days=1)
SHOWN: Final = 20
OLD_TRANSACTION_SECONDS: Final = 600.0
NEARLY_ALL: Final = 0.9
"""Of the connections that the database server takes."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One finding: what was checked, what was found, and what to do about it."""

    check: str
    level: Level
    message: str
    advice: str = ""


async def diagnose(store: Store, startup_errors: Mapping[str, str]) -> list[Finding]:
    """All checks. One that fails does not hide what the others find. `startup_errors`: see `Runtime.startup_errors`."""
    checks: Mapping[str, Callable[[Store], Awaitable[list[Finding]]]] = {
        "clock": _clock,
        "file": _file,
        "server": _server,
        "workers": lambda store: _workers(store, startup_errors),
        "lost runs": _lost,
        "queues": _queues,
        "dead letters": _dead_letters,
        "schedules": _schedules,
        "time zones": _time_zones,
        "dependencies": _waits,
        "batches": _batches,
        "encryption": _encryption,
    }
    found: list[Finding] = []
    for name, check in checks.items():
        try:
            found += await check(store)
        except StoreUnavailable:
            raise
        except Exception as error:
            found.append(Finding(name, "error", f"cannot be checked: {type(error).__name__}: {error}"))
    return found


async def _encryption(store: Store) -> list[Finding]:
    found, name = list[Finding](), EncryptionKeyMissing.__name__
    put_off = await store.runs.list(
        RunFilter(state=(RunState.SCHEDULED,), search=name), limit=SHOWN, cursor=None, seconds=0.1
    )
    if waiting := [run for run in put_off if (name, run.attempt) in [(one.name, one.attempt) for one in run.errors]]:
        words = f"runs are put off because a worker lacks their key, such as {waiting[0].id}"
        found.append(Finding("encryption", "error", words, "give each worker all keys: its log names the missing one"))
    if store.cipher.keys is not None and (jobs := await store.runs.recent_unencrypted_jobs()):
        advice = "give the keys to each process that dispatches, then run `actorjobs keys rotate`"
        found.append(
            Finding("encryption", "warning", f"new runs of {', '.join(jobs[:SHOWN])} are not encrypted", advice)
        )
    return found


async def _clock(store: Store) -> list[Finding]:
    before = datetime.now(UTC)
    theirs = await store.now()
    ours = before + (datetime.now(UTC) - before) / 2
    apart = abs((theirs - ours).total_seconds())
    level: Level = "error" if apart > CLOCK_ERROR_SECONDS else "warning" if apart > CLOCK_WARNING_SECONDS else "ok"
    advice = "" if level == "ok" else "set both hosts' clocks by NTP: run_at= and since= are given in this host's time"
    return [Finding("clock", level, f"this host and the database are {apart:.2f} s apart", advice)]


async def _file(store: Store) -> list[Finding]:
    facts = await store.file_info()
    if facts is None:
        return []
    is_well = facts.journal_mode == "wal" and facts.is_durable and facts.is_writable
    words = f"{facts.path}: {_bytes(facts.size)}, journal {facts.journal_mode}, "
    words += f"{'durable' if facts.is_durable else 'not durable'}, {'' if facts.is_writable else 'not '}writable"
    advice = "" if facts.is_writable else "let this user write the file and its folder"
    found = [Finding("file", "ok" if is_well else "error", words, advice)]
    level: Level = "error" if facts.free < NO_DISK_BYTES else "warning" if facts.free < LOW_DISK_BYTES else "ok"
    advice = "" if level == "ok" else "make room, or keep runs for less time: ACTORJOBS_KEEP_..."
    found.append(Finding("disk", level, f"{_bytes(facts.free)} free", advice))
    if facts.is_on_network:
        found.append(Finding("file", "error", f"on {facts.file_system}", "move it to a local disk"))
    return found


async def _server(store: Store) -> list[Finding]:
    facts = await store.server_info()
    if facts is None:
        return []
    fleet = [one.metadata.connections for one in await store.workers.list() if one.metadata and not one.is_dead]
    words = f"{facts.name} takes {facts.max_connections} connections: {facts.connections} are open now"
    words += f", and the living workers need {sum(fleet)} when they are busy" if fleet else ""
    is_well = max(facts.connections / NEARLY_ALL, sum(fleet)) <= facts.max_connections
    advice = "" if is_well else "raise max_connections of the server, or run fewer workers with a higher concurrency"
    found = [Finding("connections", "ok" if is_well else "warning", words, advice)]
    if facts.stale_sequences:
        names = ", ".join(facts.stale_sequences)
        words = f"inserts fail because sequences are behind their tables, as after logical replication: {names}"
        found.append(Finding("sequences", "error", words, f"as the owner of the tables, run: {facts.sequence_repair}"))
    old = [one for one in facts.old_transactions if one.seconds is None or one.seconds >= OLD_TRANSACTION_SECONDS]
    for one in old[:SHOWN]:
        age = "" if one.seconds is None else f", open for {format_duration(one.seconds)}"
        words = f"{facts.name} has to keep dead rows for {one.what}{age}: this slows all queues down"
        found.append(Finding("old transaction", "warning", words, f"if nobody needs it any more: {one.remedy}"))
    for one in facts.lock_holders[:SHOWN]:
        words = f"{one.what}, open for {format_duration(one.seconds or 0)}, holds locks: runs and schedules that need them wait"
        found.append(Finding("locks", "warning", words, f"if its program hangs: {one.remedy}"))
    return found


async def _workers(store: Store, startup_errors: Mapping[str, str]) -> list[Finding]:
    workers, now = await store.workers.list(), await store.now()
    living = [worker for worker in workers if not worker.is_dead]
    gone = [one for one in living if has_died(one)]
    silent = [one for one in living if one in gone or _silence(one, now) > CLAIM_WITHIN_SECONDS]
    words = f"{len(living) - len(silent)} alive, {len(workers) - len(living)} declared dead in the last day"
    has_worker = len(living) > len(silent)
    advice = "" if has_worker else "start one: actorjobs worker APP"
    found = [Finding("workers", "ok" if has_worker else "warning", words, advice)]
    for worker in living:
        metadata = worker.metadata or WorkerMetadata()
        held = {f"queue {queue}": why for queue, why in metadata.unavailable_queues.items()}
        for part, problem in {**metadata.errors, **held}.items():
            advice = "its log says more; it continues by itself when the cause is gone"
            found.append(Finding("workers", "error", f"{worker.id}: {part}: {problem}", advice))
    theirs = {part: why for worker in living if worker.metadata for part, why in worker.metadata.startup_errors.items()}
    for part, why in {**startup_errors, **theirs}.items():
        advice = "mend it and restart the workers; everything else is served"
        found.append(Finding("workers", "error", f"{part} is not served: {why}", advice))
    for worker in silent:
        words = f"{worker.id} silent for {_silence(worker, now):.0f} s: "
        if worker in gone:
            advice = "--repair, or any living worker, takes back its runs"
            found.append(Finding("workers", "warning", words + "its process has ended", advice))
        else:
            words += "it has ended, cannot write to the store, or stands still"
            advice = f"its log says more; if process {worker.pid} hangs, end it, so that others take its runs"
            found.append(Finding("workers", "error", words, advice))
    return found


def _silence(worker: WorkerInfo, now: datetime) -> float:
    return 0.0 if worker.last_heartbeat_at is None else (now - worker.last_heartbeat_at).total_seconds()


async def _lost(store: Store) -> list[Finding]:
    lost = await store.attempts.lost(MOST_RUNS)
    if not lost:
        return [Finding("lost runs", "ok", "no run is running under a dead worker")]
    count = f"{len(lost)}{'+' if len(lost) == MOST_RUNS else ''}"
    words = f"{count} runs are running under no living worker, {lost[0].fence.run_id} for the longest"
    return [Finding("lost runs", "error", words, "start a worker, or use --repair")]


async def _queues(store: Store) -> list[Finding]:
    found: list[Finding] = []
    for queue in await store.queues.list():
        seen = sorted(await store.runs.waiting(queue.name, MOST_RUNS), key=lambda run: run.id) if queue.waiting else ()
        if seen:
            found += _of_queue(queue, seen, await list_running(store, queue.name), await load_snapshot(store, seen))
        elif queue.is_paused:
            found.append(Finding(f"queue {queue.name}", "warning", "is paused", _resume(queue)))
    return found


def _of_queue(queue: QueueInfo, seen: Sequence[Run], running: Sequence[Run], known: RunSnapshot) -> list[Finding]:
    """`seen` are the runs that wait, the oldest first."""
    check, now, statuses = f"queue {queue.name}", known.now, {run.id: get_status(run, known) for run in seen}
    limits = Counter(known.exhausted_limits(run)[0].key for run in seen if statuses[run.id] == LIMITED)
    due = [run.available_at for run in seen if run.available_at <= now and statuses[run.id] not in STOPPED]
    words = f"{queue.waiting} wait, {queue.running} run; the oldest was accepted {format_duration(now - seen[0].inserted_at)} ago"
    if limits:  # that is what limits are for
        words += f"; {limits.total()} wait for limits, most of them for {limits.most_common(1)[0][0]}"
    if queue.is_paused:
        return [Finding(check, "warning", f"is paused; {words}", _resume(queue))]
    fleet = active_metadata(known.workers, queue.name)
    if not fleet:
        advice = "start a worker of an application that has this queue: actorjobs worker APP"
        return [Finding(check, "error" if due else "warning", f"no living worker serves it; {words}", advice)]
    found = [Finding(check, "ok", words)]
    late = now - min(due, default=now)
    if late.total_seconds() > LATE_SECONDS:
        advice = "give it more slots (queues scale) or workers; `runs explain RUN` says what holds one up"
        slots = sum(metadata.queues[queue.name] for metadata in fleet)
        if running and len(running) >= slots and all(_is_long(run, now) for run in running):
            longest = running[0]
            advice = (
                f"all its slots are taken by runs that may hang, for the longest by {longest.id} ({longest.job}): the "
                f"log of their worker shows where they are; actorjobs runs cancel {longest.id}"
            )
        level: Level = "error" if late.total_seconds() > VERY_LATE_SECONDS else "warning"
        found.append(Finding(check, level, f"runs are due for up to {format_duration(late)}", advice))
    held: dict[tuple[str, str], list[Run]] = {}
    for run in seen:
        if not run.is_blocked and (why := next(find_claim_obstacles(run, known), None)):
            held.setdefault(why, []).append(run)
    for (name, reason), some in sorted(held.items())[:SHOWN]:
        advice = "see what the workers report" if name == UNAVAILABLE else "deploy code that knows them, or cancel them"
        advice += f"; actorjobs runs explain {some[0].id}"
        found.append(Finding(check, "error", f"{len(some)} are held: {reason}", advice))
    return found


def _is_long(run: Run, now: datetime) -> bool:
    """Whether it has said nothing for long. A run that saves its progress does not hang."""
    heard = [at for at in (run.claimed_at, run.progress_at) if at is not None]
    return bool(heard) and (now - max(heard)).total_seconds() > LATE_SECONDS


def _resume(queue: QueueInfo) -> str:
    why = f" (reason: {queue.reason})" if queue.reason else ""
    return f"actorjobs queues resume {queue.name}{why}"


async def _dead_letters(store: Store) -> list[Finding]:
    now = await store.now()
    groups = [one for one in await store.errors.list() if one.dead_lettered and now - one.last_at <= DAY]
    return [
        Finding(
            "dead letters",
            "warning",
            f"{one.job}: {one.dead_lettered}, of {one.error.name}",
            f"actorjobs errors show {one.id}; when it is mended, "
            f"actorjobs {'runs retry --error' if one.remedy == 'retry' else 'errors replay'} {one.id}",
        )
        for one in groups[:SHOWN]
    ] or [Finding("dead letters", "ok", "none in the last day")]


async def _waits(store: Store) -> list[Finding]:
    """Runs that go on only when somebody retries a dead letter."""
    waiting = Counter((wait.depends_on_id, wait.name) for wait in await store.dependencies.stuck(MOST_RUNS))
    return [
        Finding(
            "dependencies",
            "warning",
            f"{count} runs wait for {run_id} ({job}), which is a dead letter",
            f"actorjobs runs retry {run_id}; or cancel the runs that wait",
        )
        for (run_id, job), count in waiting.most_common(SHOWN)
    ]


async def _batches(store: Store) -> list[Finding]:
    return [
        Finding(
            "batches",
            "warning",
            f"{batch.id} ({batch.name}) has been open for over a day, with {batch.total} runs",
            f"let the code that fills it end, or give it up: actorjobs batches cancel {batch.id}",
        )
        for batch in await store.batches.list_abandoned(DAY.total_seconds(), SHOWN)
    ]


async def _schedules(store: Store) -> list[Finding]:
    schedules = await store.schedules.list()
    if not schedules:
        return []
    paused = sum(one.is_paused for one in schedules)
    failing = [one for one in schedules if one.last_error is not None]
    delays = await store.schedules.overdue()
    overdue = [one.name for one in schedules if one.last_error is None and delays.get(one.name, 0) > LATE_SECONDS]
    summary = Finding("schedules", "ok", f"{len(schedules)} schedules, {paused} of them paused")
    found = [] if overdue else [summary]
    for name in sorted(overdue, key=lambda name: -delays[name])[:SHOWN]:
        advice = f"start a worker of its application; if the schedule is obsolete: actorjobs schedules pause {name}"
        found.append(Finding("schedules", "error", f"{name} is overdue by {format_duration(delays[name])}", advice))
    for one in failing[:SHOWN]:
        advice = "it is tried again every ten seconds; mend the schedule, or pause it"
        found.append(Finding("schedules", "error", f"{one.name} cannot make its run: {one.last_error}", advice))
    startup_errors = [one.name for one in schedules if not (one.has_worker or one.is_paused)]
    if startup_errors:
        more = f" and {len(startup_errors) - SHOWN} more" if len(startup_errors) > SHOWN else ""
        words = f"not declared by any living worker: {', '.join(startup_errors[:SHOWN])}{more}"
        advice = "start a worker of their application; if they were removed from its code, they go within a month"
        found.append(Finding("schedules", "warning", words, advice))
    return found


async def _time_zones(store: Store) -> list[Finding]:
    """Governments change the rules several times a year, and hosts get to know it at different times."""
    by_release: dict[str, list[str]] = {}
    for worker in await store.workers.list():
        if worker.metadata is not None and not worker.is_dead:
            by_release.setdefault(worker.metadata.time_zones or "unknown", []).append(worker.id)
    if len(by_release) <= 1:
        return [Finding("time zones", "ok", f"every worker has {one}") for one in by_release]
    words = "; ".join(f"{release} on {', '.join(ids)}" for release, ids in sorted(by_release.items()))
    advice = "upgrade tzdata on all hosts, and restart the workers: they may disagree about the times of schedules"
    return [Finding("time zones", "warning", words, advice)]


async def diagnose_broker(broker: Notifier, store: Store) -> list[Finding]:
    """Whether RabbitMQ answers, accepts messages and has all its parts. Empty without RabbitMQ."""
    queues = [queue.name for queue in await store.queues.list()]
    try:
        facts = await broker.info(queues)
    except BrokerUnavailable as error:
        advice = "check the address and the server; until then workers find new runs by polling, up to a second later"
        return [Finding("broker", "error", str(error), advice)]
    if facts is None:
        return []
    found = [Finding("broker", "ok", f"RabbitMQ {facts.version} answers")]
    for difference in facts.differences:
        advice = "actorjobs topology apply makes what is missing; delete what differs, then apply"
        found.append(Finding("topology", "warning", difference, advice))
    if queues:
        broker.notify(queues[0])  # RabbitMQ reports a lack of memory or disk only to connections that publish
        await asyncio.sleep(BLOCKED_SECONDS)
    for part, problem in broker.health.items():
        advice = "until then workers find new runs by polling, up to a second later"
        found.append(Finding(part, "error", problem, advice))
    return found


async def repair_store(core: Services, *, count_lost_attempts: bool) -> list[Finding]:
    """Take back the runs of dead workers and end overdue ones. Only workers that are surely dead count as dead."""
    repaired, lease = _Repaired(), Lease(clock=core.clock)
    core.events.subscribe(repaired)
    while await rescue(core, lease, count_lost_attempts=count_lost_attempts):
        pass
    while await expire(core):
        pass
    words = (
        f"took back {repaired.rescued} runs of dead workers, ended {repaired.expired} whose time to start had passed"
    )
    return [Finding("repair", "ok", words)]


class _Repaired(Subscriber):
    rescued = expired = 0

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        self.rescued += state is not None

    def changed(self, change: Observation) -> None:
        self.expired += change.event == "expired"


def _bytes(count: int) -> str:
    return f"{count / 2**30:.1f} GB" if count >= 2**30 else f"{count / 2**20:.1f} MB"
