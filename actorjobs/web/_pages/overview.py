"""The first page: what needs somebody, the last hour, and the queues."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from starlette.responses import Response

from actorjobs._admin.diagnostics.explain import first_line, format_duration
from actorjobs._model.run import RunState
from actorjobs._runtime.titles import JobLabels
from actorjobs._store.records import AttemptStats, AuditEntry, ErrorGroup, QueueCounts, QueueInfo, active_metadata
from actorjobs._store.search.statistics import MINUTE, bucket_starts
from actorjobs.web._auth.permissions import Permission
from actorjobs.web._pages.errors import load_error_groups
from actorjobs.web._render import charts
from actorjobs.web._render.formatting import count, plural
from actorjobs.web._request import RequestContext
from actorjobs.web._search import term

MINUTES: Final = 60
MOST_NEEDS: Final = 5
LATE: Final = 60.0
"""Seconds."""
MOST_MARKS: Final = 4
LARGE_BATCH: Final = 50
LATELY: Final = timedelta(minutes=5)


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """Something that a person should look at: what, why, and the button that mends it. `place` and `action` are
    addresses. With a `question`, the button asks it and sends a form to `action`; without one it leads there.
    It is shown to those who have the `right`."""

    kind: str
    icon: str
    what: str
    why: str
    place: str
    button: str = ""
    action: str = ""
    question: str = ""
    right: Permission = "queues"


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueRow:
    """A queue with its numbers. `pace` is the number of runs that succeed in a second, `time_to_drain` seconds."""

    name: str
    counts: QueueCounts
    settings: QueueInfo | None
    slots: int
    chart: Any
    pace: float
    time_to_drain: float | None

    @property
    def is_paused(self) -> bool:
        return self.settings is not None and self.settings.is_paused

    @property
    def is_late(self) -> bool:
        return self.counts.ready > 0 and self.counts.oldest_age > LATE


async def overview(ctx: RequestContext) -> Response:
    """`/`"""
    if not ctx.user.scope.is_unrestricted:
        return ctx.render.to("/runs")
    now, rows = await ctx.data.now(), await queue_rows(ctx)
    only = next((row.name for row in rows if row.name == ctx.query("queue")), None)
    needs = [need async for need in _needs(ctx, rows, now)]
    minutes = bucket_starts(now, MINUTE, MINUTES)
    counted = await _minutes(ctx)
    mine = [one for one in counted if only in (None, one.queue)]
    good, bad = _by_minute(mine, "succeeded", minutes), _by_minute(mine, "failed", minutes)
    waiting = await _waiting(ctx, rows, only, minutes)
    sums = (sum(good), sum(bad), waiting[-1])
    words = f"{only or 'All queues'}, minute by minute since {ctx.render.clock(minutes[0], short=True)}: "
    words += f"{sums[0]} succeeded, {sums[1]} failed, {sums[2]} wait now."
    labels = [f"{at.astimezone(ctx.render.zone):%H:%M}" for at in minutes]
    done, failed = sum(one.succeeded for one in counted), sum(one.failed for one in counted)
    return await ctx.render.page(
        "overview.html",
        needs=needs[:MOST_NEEDS],
        more=needs[MOST_NEEDS:],
        done=done,
        ended=done + failed,
        is_late=any(row.is_late and not row.is_paused for row in rows),
        queues=rows,
        only=only,
        sums=sums,
        chart=charts.hour(good, bad, waiting, labels, words, await _marks(ctx, only, minutes)),
        states=await _states(ctx, rows, now),
    )


async def queue_rows(ctx: RequestContext) -> list[QueueRow]:
    """Each queue with its numbers and its last hour."""
    backlog, now = await ctx.data.backlog(), await ctx.data.now()
    settings = {queue.name: queue for queue in await ctx.data.queues()}
    workers = await ctx.data.workers()
    counted = defaultdict[str, list[AttemptStats]](list)
    for one in await _minutes(ctx):
        counted[one.queue].append(one)
    minutes = bucket_starts(now, MINUTE, MINUTES)
    rows: list[QueueRow] = []
    for name, counts in backlog.queues.items():
        if not ctx.user.scope.has_queue(name):
            continue
        good, bad = (_by_minute(counted[name], what, minutes) for what in ("succeeded", "failed"))
        pace = _pace(counted[name], now)
        is_paused = name in settings and settings[name].is_paused
        rows.append(
            QueueRow(
                name=name,
                counts=counts,
                settings=settings.get(name),
                slots=sum(metadata.queues[name] for metadata in active_metadata(workers, name)),
                chart=charts.bars(good, bad, f"{name}, last hour: {sum(good)} succeeded, {sum(bad)} failed"),
                pace=pace,
                time_to_drain=counts.ready / pace if pace and counts.ready and not is_paused else None,
            )
        )
    return rows


async def _minutes(ctx: RequestContext) -> Sequence[AttemptStats]:
    """The attempts of the last hour by minute, queue and job."""
    store = ctx.runtime.store

    async def ask() -> Sequence[AttemptStats]:
        return await store.statistics.since(await store.now() - timedelta(minutes=MINUTES - 1), MINUTE)

    return await ctx.state.cache.fresh("minutes", ask)


def _by_minute(counted: Sequence[AttemptStats], what: str, minutes: Sequence[datetime]) -> list[int]:
    found = defaultdict[datetime | None, int](int)
    for one in counted:
        found[one.at] += getattr(one, what)
    return [found[at] for at in minutes]


def _pace(counted: Sequence[AttemptStats], now: datetime) -> float:
    """Attempts a second that succeeded in the last minutes, of which the present one is not over."""
    lately = [one for one in counted if one.at is not None and one.at > now - LATELY]
    began = min((one.at for one in lately if one.at is not None), default=now)
    return sum(one.succeeded for one in lately) / max((now - began).total_seconds(), 10.0)


async def _waiting(
    ctx: RequestContext, rows: Sequence[QueueRow], only: str | None, minutes: Sequence[datetime]
) -> list[int]:
    """How many due runs waited in each minute, and how many do now. For a minute that is not on record, because no
    worker lived or very many wait, the number before stands."""
    store = ctx.runtime.store
    recorded = await ctx.state.cache.fresh("waiting", lambda: store.statistics.waiting(minutes[0]))
    whole = {one.at: one.waiting for one in recorded if not one.queue}
    found = {one.at: one.waiting for one in recorded if one.queue == only} if only else whole
    numbers, last = list[int](), 0
    for at in minutes[:-1]:
        last = found.get(at, 0) if at in whole else last
        numbers.append(last)
    return [*numbers, sum(row.counts.ready for row in rows if only in (None, row.name))]


async def _marks(ctx: RequestContext, only: str | None, minutes: Sequence[datetime]) -> list[tuple[int, str]]:
    """What people did in the last hour, and the large batches, at the minutes when they began."""
    verbs = {"pause": "paused", "resume": "resumed"}
    found = [
        (act.at, f"{act.principal} {verbs[act.action]} {act.target.removeprefix('queue ')}")
        for act in await _acts(ctx)
        if act.action in verbs and act.target in ([f"queue {only}"] if only else [act.target])
    ]
    if only is None:
        large = [one for one in await ctx.data.batches() if one.total >= LARGE_BATCH]
        found += [(one.created_at, f"batch {one.name}") for one in large]
    marks = [(int((at - minutes[0]).total_seconds() // MINUTE), what) for at, what in found if at >= minutes[0]]
    return sorted(marks)[-MOST_MARKS:]


async def _acts(ctx: RequestContext) -> Sequence[AuditEntry]:
    """What people have paused and resumed lately."""
    return await ctx.state.cache.fresh("acts", lambda: ctx.runtime.store.audit.list(200, actions=("pause", "resume")))


async def _states(ctx: RequestContext, rows: Sequence[QueueRow], now: datetime) -> list[tuple[RunState, int, str]]:
    """How many runs are in each state, each with a remark."""

    def total(name: str) -> int:
        return sum(getattr(row.counts, name) for row in rows)

    oldest = max((row.counts.oldest_age for row in rows if row.counts.ready), default=0.0)
    day = await ctx.data.last_day()
    causes = len(await load_error_groups(ctx)) if total("dead_lettered") else 0
    return [
        (
            RunState.QUEUED,
            total("ready") - total("again"),
            f"oldest {format_duration(oldest)}" if total("ready") else "",
        ),
        (RunState.RUNNING, total("running"), f"of {count(sum(row.slots for row in rows))} slots"),
        (RunState.RETRYING, total("retrying") + total("again"), ""),
        (RunState.SCHEDULED, total("scheduled"), ""),
        (RunState.DEAD_LETTERED, total("dead_lettered"), plural(causes, "cause") if causes else ""),
        (RunState.SUCCEEDED, sum(one.succeeded for one in day), "in 24 hours"),
    ]


async def _needs(ctx: RequestContext, rows: Sequence[QueueRow], now: datetime) -> AsyncIterator[Alert]:
    """What needs somebody, the worst first."""
    acts = await _acts(ctx)
    startup_errors = [row for row in rows if not row.slots and row.counts.ready and not row.is_paused]
    for row in startup_errors:
        what = f"No worker serves queue {row.name}"
        why = f"{_waits(row)} Start a worker that has this queue."
        yield Alert(kind="bad", icon="workers", what=what, why=why, place=ctx.render.url("/workers"))
    for row in rows:
        if row.is_paused:
            yield _paused_queue(row, acts, ctx)
    for need in _failures(ctx, await ctx.data.names(), await load_error_groups(ctx), await _minutes(ctx)):
        yield need
    for row in rows:
        if row.is_late and not row.is_paused and row.slots:
            pace = f" At this pace it is empty in {format_duration(row.time_to_drain)}." if row.time_to_drain else ""
            what, place = f"Queue {row.name} is late", ctx.render.url("/queues")
            yield Alert(kind="warn", icon="scheduled", what=what, why=_waits(row) + pace, place=place)
    for one in await ctx.data.schedules():
        if one.is_paused:
            missed = f"It has missed {plural(one.missed, 'time')}. " if one.missed else ""
            why = missed + _said(acts, f"schedule {one.name}", one.reason, ctx)
            yield Alert(
                kind="warn",
                icon="schedules",
                what=f"Schedule {one.name} is paused",
                why=why,
                place=ctx.render.url("/schedules"),
                button="Resume the schedule",
                action=ctx.render.url(f"/schedules/{one.name}/resume"),
                question=f"{one.job} runs again from its next time on.",
            )
        elif one.last_error:
            what = f"Schedule {one.name} cannot make its run"
            yield Alert(kind="bad", icon="schedules", what=what, why=one.last_error, place=ctx.render.url("/schedules"))
    for finding in await ctx.state.cache.recent("findings", ctx.runtime.diagnose):
        if finding.level != "ok" and not finding.check.startswith(TOLD):
            kind = "bad" if finding.level == "error" else "warn"
            place = next((place for name, place in PLACES.items() if finding.check.startswith(name)), "/workers")
            what = finding.check[:1].upper() + finding.check[1:]
            yield Alert(kind=kind, icon="errors", what=what, why=finding.message, place=ctx.render.url(place))


TOLD: Final = ("dead letters", "queue", "schedule")
"""What `doctor` finds, too."""
PLACES: Final[Mapping[str, str]] = {"dependencies": "/errors", "batch": "/batches"}


def _paused_queue(row: QueueRow, acts: Sequence[AuditEntry], ctx: RequestContext) -> Alert:
    waits = f"{_waits(row)} " if row.counts.ready else ""
    reason = row.settings.reason if row.settings else None
    return Alert(
        kind="warn",
        icon="pause",
        what=f"Queue {row.name} is paused",
        why=waits + _said(acts, f"queue {row.name}", reason, ctx),
        place=ctx.render.url("/runs", q=term("queue", row.name)),
        button=f"Resume {row.name}",
        action=ctx.render.url(f"/queues/{row.name}/resume"),
        question=f"{plural(row.counts.ready, 'run')} can start again.",
    )


def _said(acts: Sequence[AuditEntry], target: str, reason: str | None, ctx: RequestContext) -> str:
    """Who paused it, when and why, as far as that is on record."""
    found = next((one for one in acts if (one.action, one.target) == ("pause", target)), None)
    if found is None:
        return f"The reason: {reason}" if reason else "Nobody wrote why."
    who = f"{found.principal} paused it at {ctx.render.clock(found.at, short=True)}"
    return f"{who}: {reason or found.reason}" if reason or found.reason else f"{who}, and did not write why."


def _failures(
    ctx: RequestContext, names: JobLabels, causes: Sequence[ErrorGroup], minutes: Sequence[AttemptStats]
) -> Iterator[Alert]:
    """The causes of dead letters."""
    for one in (one for one in causes if one.dead_lettered):
        title = names.title(one.job)
        what = plural(one.dead_lettered, title) if title else f"{plural(one.dead_lettered, 'run')} of {one.job}"
        began, ended = (ctx.render.clock(at, short=True) for at in (one.first_at, one.last_at))
        when = f"at {ended}" if began == ended else f"from {began} to {ended}"
        why = f"{first_line(one.error.message) or one.error.name}, {when}."
        mine = [(each.at, each.succeeded, each.failed) for each in minutes if each.job == one.job and each.at]
        failed_at = max((at for at, _, failed in mine if failed), default=one.last_at)
        if later := sum(succeeded for at, succeeded, _ in mine if at > failed_at):
            why += f" {count(later)} have succeeded since."
        yield Alert(
            kind="bad",
            icon="dead_lettered",
            what=f"{what} failed",
            why=why,
            place=ctx.render.url(f"/errors/{one.id}"),
            right="retry",
            button=f"{one.remedy.title()} {plural(one.dead_lettered, 'run')}",
            action=ctx.render.url(
                "/runs/bulk", verb=one.remedy, scope="all", q=f"{term('error', one.id)} state:dead_lettered"
            ),
        )


def _waits(row: QueueRow) -> str:
    number = row.counts.ready
    return f"{plural(number, 'run')} wait{'s' if number == 1 else ''}, the oldest for {format_duration(row.counts.oldest_age)}."
