"""Answers why a run is not running. Facts are read first, then pure functions judge them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Final

from actorjobs._codec.encryption import missing_key_error
from actorjobs._jobs.steps.names import RUN_WAIT, awaited_run_id, is_wait, message_name
from actorjobs._model.lifecycle import POISON_CANDIDATE_THRESHOLD, REOPENABLE, TERMINAL, WAITING
from actorjobs._model.run import BatchState, Run, RunFilter, RunState, StepRecord
from actorjobs._store import Store
from actorjobs._store.records import Dependency, LimitUsage, QueueInfo, WorkerInfo, active_metadata
from actorjobs._store.search.statistics import MINUTE, quantile
from actorjobs._support.text import plural
from actorjobs._worker.lease import DEAD_AFTER_SECONDS, has_died

MAX_RUNS_AHEAD: Final = 1000
"""How far the runs that go first are counted."""
MOST_RUNNING: Final = 1000
SHOWN_CHARACTERS: Final = 200
MOST_WAITS: Final = 10
MOST_HOLDERS: Final = 3
LAST_ERROR: Final = "Its last error was"
HIDDEN: Final = ""
"""The name of a run or batch that the caller may not see."""
SILENT: Final = timedelta(seconds=DEAD_AFTER_SECONDS)
UNAVAILABLE: Final = "unavailable"
LIMITED: Final = "limited"
STOPPED: Final = (UNAVAILABLE, LIMITED, "unknown job", "newer version")
"""More slots or workers would not start such a run."""
_UNITS = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """Why a run is not running.

    `status` is the state of a run that is over; `running`, `canceling` or `lost` (its worker is dead) for one that
    runs. For one that waits it is the first obstacle: `corrupt`, `expired`, `after others`, `not due`, `paused`, `no
    worker`, `unknown job`, `newer version`, `held`, `limited`, `poison candidate`, `busy`, or `in line` if there is
    none. `reasons` are sentences with all obstacles in that order.
    """

    run: Run
    status: str
    reasons: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class RunSnapshot:
    """What is known about some runs. Verdicts need only the first four, which `facts` reads; `details` reads the others
    for one run."""

    now: datetime
    workers: Sequence[WorkerInfo] = ()
    queues: Mapping[str, QueueInfo] = field(default_factory=dict[str, QueueInfo])
    limits: Mapping[str, LimitUsage] = field(default_factory=dict[str, LimitUsage])
    """The limits of the runs that are full, by key."""
    ahead: int = 0
    longest: Run | None = None
    """The run of its queue that has been running for the longest."""
    dependencies: Sequence[Dependency] = ()
    failed_dependencies: Mapping[str, str] = field(default_factory=dict[str, str])
    """The id of what has failed and keeps the run from ever starting, if that is none of `waits`; the same for the runs
    that its handler waits for. By the id of the run that is stopped."""
    sleeps: Sequence[StepRecord] = ()
    """What its handler waits for between two steps."""
    holders: Mapping[str, Sequence[Run]] = field(default_factory=dict[str, Sequence[Run]])
    """The runs at work with the keys of full limits, the longest first."""
    typical: float | None = None
    """How many seconds half of the attempts of its job took at most, in the last hour."""

    @property
    def active_workers(self) -> list[WorkerInfo]:
        return [worker for worker in self.workers if not worker.is_dead]

    def exhausted_limits(self, run: Run) -> list[LimitUsage]:
        """The limits of this run that are full."""
        return [self.limits[key] for key in run.limits if key in self.limits]


async def load_snapshot(store: Store, runs: Sequence[Run]) -> RunSnapshot:
    """Read what the verdicts on these runs need, with as many statements for a thousand runs as for one."""
    if all(run.state in TERMINAL for run in runs):
        return RunSnapshot(now=datetime.now(UTC))  # how a run ended is in its row
    keys, now = {key for run in runs if run.state in WAITING for key in run.limits}, await store.now()
    return RunSnapshot(
        now=now,
        workers=await load_workers(store, now),
        queues={queue.name: queue for queue in await store.queues.list(count_waiting=False)},
        limits={one.key: one for one in await store.limits.exhausted(keys)} if keys else {},
    )


async def load_workers(store: Store, now: datetime) -> list[WorkerInfo]:
    """All workers. Those that must be dead are told to be, also if no other one lives that could declare it."""
    return [replace(one, is_dead=one.is_dead or _is_gone(one, now)) for one in await store.workers.list()]


def _is_gone(worker: WorkerInfo, now: datetime) -> bool:
    """Whether nobody has declared the worker dead, perhaps because no other one lives, although it must be."""
    died = has_died(worker)
    return died or (died is None and worker.last_heartbeat_at is not None and now - worker.last_heartbeat_at > SILENT)


async def load_details(
    store: Store, run: Run, known: RunSnapshot, may_see: Callable[[Run], Awaitable[bool]] | None
) -> RunSnapshot:
    """Read what else is told of a waiting run. With `may_see`, only runs that it allows are named, and batches, which
    belong to nobody, are not."""
    if run.state not in WAITING:
        return known
    full = [one.key for one in known.exhausted_limits(run)]
    limits = await store.limits.usage(full, before=run.id) if full else ()
    running = await list_running(store, None) if full else ()
    longest = next(iter(await list_running(store, run.queue)), None)
    waits = await store.dependencies.list_for_runs([run.id]) if run.is_blocked else ()
    steps = await store.steps.list_for_runs([run.id]) if run.attempt else ()
    sleeps = [
        one
        for some in steps
        for one in some.values()
        if not one.is_finished and not (one.due_at and one.due_at <= known.now)
    ]
    awaited = [awaited_run_id(one.name) for one in sleeps if one.name.startswith(RUN_WAIT)]
    stopped = dict(await store.dependencies.find_failed([run.id, *awaited])) if waits or awaited else {}
    if stopped.get(run.id) in {wait.depends_on_id for wait in waits}:
        del stopped[run.id]
    if may_see is not None:
        stopped = {}
        running = [one for one in running if await may_see(one)]
        longest = longest if longest is not None and await may_see(longest) else None
        others = await store.runs.get_each([wait.depends_on_id for wait in waits if not wait.is_batch])
        seen = {one.id for one in others if isinstance(one, Run) and await may_see(one)}
        waits = [
            wait if wait.depends_on_id in seen or wait.state is None else replace(wait, name=HIDDEN) for wait in waits
        ]
    return replace(
        known,
        limits={one.key: one for one in limits if one.is_full},
        ahead=await store.runs.count_ahead(run, MAX_RUNS_AHEAD),
        longest=longest,
        dependencies=waits,
        failed_dependencies=stopped,
        sleeps=sleeps,
        holders={key: [one for one in running if key in one.limits] for key in full},
        typical=await _typical(store, run.job) if full else None,
    )


async def _typical(store: Store, job: str) -> float | None:
    counted = await store.statistics.since(await store.now() - timedelta(hours=1), MINUTE)
    return quantile([sum(bins) for bins in zip(*(one.within for one in counted if one.job == job), strict=True)], 0.5)


async def list_running(store: Store, queue: str | None) -> Sequence[Run]:
    """What runs in this queue, or in all, the longest first."""
    where = RunFilter(queue=queue, state=(RunState.RUNNING,))
    page = await store.runs.list(where, limit=MOST_RUNNING, cursor=None, oldest_first=True)
    return sorted(page, key=lambda run: run.claimed_at or run.inserted_at)


def get_status(run: Run, known: RunSnapshot) -> str:
    """The verdict of `explain`."""
    return next(_told(run, known))[0]


def explain(run: Run, known: RunSnapshot) -> Explanation:
    """Judge the facts about a run."""
    told = [*_told(run, known)]
    return Explanation(run=run, status=told[0][0], reasons=tuple(sentence for _, sentence in told))


def _told(run: Run, known: RunSnapshot) -> Iterator[tuple[str, str]]:
    """All sentences about a run, each with the verdict that it stands for."""
    if run.state in TERMINAL:
        yield run.state.value, _end(run)
    else:
        if run.corruption is not None:
            yield "corrupt", f"Its row is damaged ({run.corruption}): mend the row, or delete the run."
        yield from _running(run, known) if run.state is RunState.RUNNING else _waiting(run, known)
    for sentence in last_error(run):
        yield run.state.value, sentence
    if run.missing_key is not None:
        yield run.state.value, f"Not all of it can be shown: {missing_key_error(run.missing_key)}."
    if run.replayed_as is not None:
        yield run.state.value, f"Run {run.replayed_as} has taken over its work: look at that one."
    elif run.state in REOPENABLE:
        yield run.state.value, "`runs retry` gives it one more attempt, `runs replay` makes a new run of it."


def _end(run: Run) -> str:
    at = "at an unknown time" if run.finished_at is None else f"at {_clock(run.finished_at)}"
    when = f"{at}, after {plural(run.attempt, 'attempt')}"
    match run.state:
        case RunState.SUCCEEDED:
            return f"It succeeded {when}."
        case RunState.DEAD_LETTERED:
            return f"It became a dead letter {when}: {_why_dead(run)}."
        case RunState.CANCELED:
            return f"It was canceled {when}." + (f" Reason: {first_line(run.reason)}" if run.reason else "")
        case _:
            limit = "" if run.expires_at is None else f"it had to start before {_clock(run.expires_at)} and did not"
            return f"It expired {when}: {limit or 'its time to start had passed'}."


def last_error(run: Run) -> Iterator[str]:
    if run.errors:
        last = run.errors[-1]
        yield f"{LAST_ERROR} {last.name} in attempt {last.attempt}: {first_line(last.message)}"


def _why_dead(run: Run) -> str:
    # After each recorded step the failures count anew. Lost workers are no failures.
    failed = sum(error.name != "WorkerLost" for error in run.errors)
    since = " since its last step" if failed > run.failures else ""
    words = {
        "exhausted": f"it has failed {plural(run.max_attempts, 'time')}{since}",
        "permanent": "the error is one that is not retried",
        "poison": "its worker died again and again while performing it",
    }
    return words.get(run.reason or "", run.reason or "no reason was recorded")


def _running(run: Run, known: RunSnapshot) -> Iterator[tuple[str, str]]:
    owner = next((worker for worker in known.workers if worker.id == run.claimed_by), None)
    since = "" if run.claimed_at is None else f" for {format_duration(known.now - run.claimed_at)}"
    if owner is None or owner.is_dead:
        died = "has died or is silent" if owner is not None else "is gone"
        yield "lost", f"It ran{since}, in attempt {run.attempt}, on worker {run.claimed_by}, which {died}."
        rescue = "No worker is running that could take it back: start one, or run `actorjobs doctor --repair`."
        if known.active_workers:
            workers = plural(len(known.active_workers), "living worker")
            rescue = f"{workers} will take it back within seconds; then it waits for its next attempt."
        yield "lost", rescue
        return
    how = "running" if run.cancel_requested_at is None else "canceling"
    yield how, f"It has been running{since}, in attempt {run.attempt}, on worker {owner.id}."
    if run.cancel_requested_at is not None:
        ago = format_duration(known.now - run.cancel_requested_at)
        yield how, f"It was asked to end {ago} ago; a handler without an `await` cannot be stopped."
    if owner.last_heartbeat_at is not None:
        age = known.now - owner.last_heartbeat_at
        beat = f"renewed the lease {format_duration(age)} ago; the limit is {DEAD_AFTER_SECONDS:g} s"
        if age.total_seconds() > DEAD_AFTER_SECONDS:
            beat = f"has not renewed the lease for {format_duration(age)}; if it died, another one will take the run"
        yield how, f"Its worker {beat}."


def _waiting(run: Run, known: RunSnapshot) -> Iterator[tuple[str, str]]:
    """All obstacles of a waiting run, the first one first."""
    yield from _timing(run, known)
    queue = known.queues.get(run.queue)
    if queue is not None and queue.is_paused:
        why = f": {first_line(queue.reason)}" if queue.reason else "; no reason was given"
        yield "paused", f"Queue {run.queue} is paused{why}."
    untaken = [*find_claim_obstacles(run, known)]
    yield from untaken
    yield from _limits(run, known)
    if not untaken and run.available_at <= known.now:
        yield from _line(run, known)
    soon = known.now + timedelta(minutes=1)
    if run.expires_at is not None and known.now < run.expires_at <= max(run.available_at, soon):
        yield "queued", f"It expires in {format_duration(run.expires_at - known.now)} unless it has started by then."


def _timing(run: Run, known: RunSnapshot) -> Iterator[tuple[str, str]]:
    if run.expires_at is not None and run.expires_at <= known.now:
        yield "expired", f"It had to start before {_clock(run.expires_at)}: the next sweep of a worker ends it."
    if run.is_blocked:
        for wait in known.dependencies[:MOST_WAITS]:
            yield "blocked", _waits_for(wait)
        if len(known.dependencies) > MOST_WAITS or not known.dependencies:
            more = (
                f"for {len(known.dependencies) - MOST_WAITS} more runs"
                if known.dependencies
                else "no longer, and starts at once"
            )
            yield "blocked", f"It waits {more}."
        if run.id in known.failed_dependencies:
            yield (
                "blocked",
                f"What stops it is {known.failed_dependencies[run.id]}, which has failed: retry that one.",
            )
    elif run.available_at > known.now and known.sleeps:
        yield from (("not due", _sleeps(one, known.failed_dependencies)) for one in known.sleeps)
    elif run.available_at > known.now:
        why = f" after {plural(run.failures, 'failure')}" if run.state is RunState.RETRYING else ""
        yield (
            "not due",
            f"It is due in {format_duration(run.available_at - known.now)}{why}, at {_clock(run.available_at)}.",
        )


def _sleeps(step: StepRecord, stopped: Mapping[str, str]) -> str:
    until = "" if step.due_at is None else f", until {_clock(step.due_at)}"
    if step.name.startswith(RUN_WAIT):
        other = awaited_run_id(step.name)
        why = f" What stops that run is {stopped[other]}, which has failed: retry that one." if other in stopped else ""
        return f"Its handler waits for the end of run {other}{until}.{why}"
    if is_wait(step.name):
        since = "" if step.at is None else f" since {_clock(step.at)}"
        return f"Its handler waits for the message {message_name(step.name)!r}{since}{until}: `runs send` sends it."
    return f"Its handler sleeps{until}."


def _waits_for(wait: Dependency) -> str:
    if wait.name == HIDDEN:
        return f"It waits for a {'batch' if wait.is_batch else 'run'} that you may not see, which is {wait.state}."
    if wait.is_batch:
        advice = f": `actorjobs batches retry {wait.depends_on_id}`" if wait.state == BatchState.FAILED else ""
        return f"It waits for batch {wait.depends_on_id} ({wait.name}), which is {wait.state}{advice}."
    advice = ": retry that one, or cancel this one" if wait.state == RunState.DEAD_LETTERED else ""
    return f"It waits for run {wait.depends_on_id} ({wait.name or 'deleted'}), which is {wait.state or 'gone'}{advice}."


def find_claim_obstacles(run: Run, known: RunSnapshot) -> Iterator[tuple[str, str]]:
    """Why no worker would take the run if it was due, as verdicts and sentences."""
    fleet = active_metadata(known.workers, run.queue)
    if not fleet:
        count = plural(len(known.active_workers), "worker")
        yield "no worker", f"No living worker serves queue {run.queue}; {count} live in all."
        return
    able = [metadata for metadata in fleet if run.version <= metadata.jobs.get(run.job, 0)]
    if not able:
        versions = sorted({metadata.jobs[run.job] for metadata in fleet if run.job in metadata.jobs})
        startup_errors = [why for metadata in fleet if (why := metadata.startup_errors.get(f"job {run.job}"))]
        if versions:
            known_ones = ", ".join(map(str, versions))
            words = f"Its payload is of version {run.version}; the living workers know {run.job} in {known_ones}."
            yield "newer version", words
        elif startup_errors:
            yield UNAVAILABLE, f"No worker of queue {run.queue} can perform {run.job}: {startup_errors[0]}."
        else:
            words = f"No worker of queue {run.queue} knows the job {run.job}: add it to Runtime(jobs=[...])."
            yield "unknown job", words
    reasons = {metadata.unavailable_queues.get(run.queue) for metadata in able or fleet}
    if None not in reasons:
        for reason in sorted(map(str, reasons)):
            yield UNAVAILABLE, f"The queue is held by every worker that could take it: {first_line(reason)}"


def _limits(run: Run, known: RunSnapshot) -> Iterator[tuple[str, str]]:
    """Which limits hold the run back, who has their slots, and when it should start."""
    paused = [one.key for one in known.exhausted_limits(run) if one.rule.is_paused or one.rule.concurrency == 0]
    for one in known.exhausted_limits(run):
        if one.key in paused:
            why = f": {first_line(one.reason)}" if one.reason else ""
            yield LIMITED, f"{one.key} is paused by an operator{why}."
            continue
        yield LIMITED, f"The limit of {one.key} is reached: {one.rule}."
        if holders := known.holders.get(one.key):
            told = [
                f"{other.id} ({other.job}, for {format_duration(known.now - (other.claimed_at or known.now))})"
                for other in holders[:MOST_HOLDERS]
            ]
            more = f" and {len(holders) - MOST_HOLDERS} more" if len(holders) > MOST_HOLDERS else ""
            yield LIMITED, f"At work with this key: {', '.join(told)}{more}."
    times = [seconds for one in known.exhausted_limits(run) if (seconds := _until(known, one)) is not None]
    if times and not paused:
        yield LIMITED, f"It should start in about {format_duration(max(times))}."


def _until(known: RunSnapshot, limit: LimitUsage) -> float | None:
    """The seconds until the run should start, as far as this limit goes. None if nothing tells."""
    rule, opening = limit.rule, None if limit.available_at is None else (limit.available_at - known.now).total_seconds()
    if opening is not None:
        return opening if rule.rate is None else opening + limit.waiting // rule.rate[0] * rule.rate[1]
    if rule.concurrency and known.typical is not None:
        return (limit.waiting // rule.concurrency + 1) * known.typical
    return None


def _line(run: Run, known: RunSnapshot) -> Iterator[tuple[str, str]]:
    """The run's place among those that could start too."""
    fleet, queue = active_metadata(known.workers, run.queue), known.queues.get(run.queue)
    slots, running = sum(metadata.queues[run.queue] for metadata in fleet), 0 if queue is None else queue.running
    if run.lost_attempts >= POISON_CANDIDATE_THRESHOLD:
        words = f"Its worker was lost {run.lost_attempts} times in a row while performing it: a process performs one such run "
        yield "poison candidate", words + "at a time, and each loss makes it wait longer."
    place, taken = ("busy", f"All {slots}") if running >= slots else ("queued", f"{running} of {slots}")
    workers = plural(len(fleet), "living worker")
    yield place, f"{taken} slots of queue {run.queue} on {workers} are taken."
    if place == "busy" and (longest := known.longest) is not None and longest.claimed_at is not None:
        age = format_duration(known.now - longest.claimed_at)
        yield place, f"The longest of them has been running for {age}: {longest.id} ({longest.job})."
    if known.ahead:
        count = f"At least {MAX_RUNS_AHEAD}" if known.ahead >= MAX_RUNS_AHEAD else f"{known.ahead}"
        yield place, f"{count} due runs of its queue go first: of higher priority, or due for longer."


def format_duration(duration: timedelta | float | None) -> str:
    """A duration, or seconds: `340 ms`, `12 s`, `3 min`, `2 h 5 min`."""
    if duration is None:
        return ""
    seconds = max(duration.total_seconds() if isinstance(duration, timedelta) else duration, 0.0)
    if seconds < 10:
        return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
    for (size, unit), (smaller, its_unit) in zip(_UNITS, (*_UNITS[1:], (1, "")), strict=True):
        if seconds >= size:
            rest = int(seconds % size // smaller)
            return f"{int(seconds // size)} {unit}" + (f" {rest} {its_unit}" if rest and size > 60 else "")
    return ""


def _clock(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M:%S} UTC"


def first_line(words: str | None) -> str:
    """The first line of a text, and not too much of it."""
    line = next(iter((words or "").splitlines()), "")
    return line if len(line) <= SHOWN_CHARACTERS else line[:SHOWN_CHARACTERS] + "…"
