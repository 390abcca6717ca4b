"""Small applications, and the work that each owes once an outage has ended."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

import actorjobs as aj
from actorjobs._runtime.runtime import get_admin
from tests.simulation.sequences import jobs
from tests.simulation.sequences.states import find_run
from tests.simulation.sequences.world import DELAY, Action, World


@dataclass(frozen=True, kw_only=True)
class Application:
    jobs: Sequence[Any]
    setup: Sequence[Action] = ()
    """The actions that create the failures. After each, workers run in an outage."""
    old_jobs: Sequence[Any] | None = None
    """The jobs during the setup, if a release has changed them since."""
    backlog: Sequence[Action] = ()
    """The actions that follow the setup, while no worker runs."""
    owed: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The items to book, each with the other items whose withdrawal makes it unnecessary."""
    is_consistent: Callable[[World], bool] = lambda _: True
    """A further check of the final state."""
    check_reads: Action | None = None
    """A check of what a client reads in the final state."""
    events: Mapping[str, Action] = field(default_factory=dict)
    """The actions that can each happen once, in place of a command."""
    commands: Mapping[str, Action] = field(default_factory=dict)
    """Further commands of the operator, which can each be accepted once."""
    batches: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The items that canceling each batch withdraws, which excludes adopted members."""
    previous_links: Mapping[str, str] = field(default_factory=dict)
    """The item before each chain link, which canceling the link by ID withdraws too."""
    members: Sequence[str] = ()
    """The items without which a batch can't succeed, apart from callbacks."""
    late_after: Sequence[str] = ()
    """The items whose booking can leave an earlier run of their `Ordered` key out of order."""
    delays_replays: bool = False
    """Whether the operator also tries replays with a delay."""
    has_background_work: bool = False
    """Whether workers can create a run after all runs have finished."""
    bulk_retries: int = 1
    """The number of bulk retries that a full recovery takes."""
    retried_states: tuple[str, ...] = ("dead_lettered",)
    """The states that those bulk retries select."""

    async def retry_everything(self, world: World) -> None:
        result = await world.runtime.runs.retry_many(everything=True, state=self.retried_states)
        for run_id, message in result.failed:
            if f"To apply it late, use `runs retry {run_id} --force`" in message:
                world.require(any(map(world.count_bookings, self.late_after)), "refused a run that is in order")
                await world.runtime.runs.retry(run_id, force=True)
        if "canceled" in self.retried_states:
            world.facts.canceled.clear()

    async def check_outcome(self, world: World) -> None:
        for item, others in self.owed.items():
            is_withdrawn = not world.facts.withdrawn.isdisjoint([item, *others])
            world.require(world.count_bookings(item) or is_withdrawn, "work left undone")
        world.require(self.is_consistent(world), "work left undone")
        if self.check_reads:
            async with world.connect():
                await self.check_reads(world)


def dispatch(job: Any, *args: object, **options: object) -> Callable[[World], Any]:
    return lambda _: job.options(**options).dispatch(*args)


def build_single_run(job: Any, item: str) -> Application:
    return Application(jobs=[job], setup=[dispatch(job, item)], owed={item: []})


def build_redelivery(item: str, job: Any = jobs.charge) -> Application:
    """Return an application whose webhook is delivered again."""
    deliver = dispatch(job, item, idempotency_key="k")

    async def redeliver(world: World) -> None:
        if world.count_bookings(item) or world.facts.has_deleted:  # A dispatch is new work once its run was deleted.
            return
        await deliver(world)
        world.facts.canceled.clear()

    return Application(jobs=[job], setup=[deliver], owed={item: []}, events={"redeliver": redeliver})


def build_parent(*children: str) -> Application:
    setup = [dispatch(jobs.parent, "ship", list(children))]
    return Application(jobs=[jobs.parent, jobs.charge], setup=setup, owed={"ship": children})


def build_fallback(second_card: str) -> Application:
    setup = [dispatch(jobs.fallback, "ship", second_card)]
    return Application(jobs=[jobs.fallback, jobs.charge], setup=setup, owed={"ship": [second_card]})


def is_shipped_if_paid(world: World) -> bool:
    return bool(world.facts.withdrawn) or world.count_bookings("a") == world.count_bookings("ship")


def build_saga(*, refunds_failure: bool, refund: str) -> Application:
    return Application(
        jobs=[jobs.saga],
        setup=[dispatch(jobs.saga, "ship", refunds_failure, refund, idempotency_key="k")],
        owed={} if refunds_failure else {"ship": []},
        is_consistent=is_shipped_or_refunded,
    )


def is_shipped_or_refunded(world: World) -> bool:
    skips_compensation = world.facts.has_deleted or world.facts.has_forced
    return skips_compensation or world.facts.charges["deposit"] == world.count_bookings("ship")


async def start_chain(_world: World) -> None:
    await aj.chain(jobs.charge.step(item="a"), jobs.then.step(item="b", needs=["a"])).dispatch()


async def start_batch(members: list[str], world: World) -> None:
    then = jobs.then.envelope("ship", members)
    async with world.runtime.batch("order", then=then, catch=jobs.catch.envelope("catch")) as batch:
        for item in members:
            await batch.dispatch(jobs.charge.options(idempotency_key=item), item)
    world.facts.batches["order"] = batch.id


async def start_adopting_batch(world: World) -> None:
    await jobs.charge.options(idempotency_key="a").dispatch("a")
    await start_batch(["a"], world)


def has_latest_price(world: World) -> bool:
    newest = 3 if "new price" in world.facts.events else 2
    return world.facts.price == newest or not world.facts.withdrawn.isdisjoint(["p2", "p3"])


async def start_schedule(world: World, **options: Any) -> None:
    await world.runtime.schedules.put(aj.Schedule("hourly", job=jobs.tick, cron="0 * * * *", **options))


async def skip_to_next_hour(world: World) -> None:
    world.facts.now = (world.facts.now + timedelta(hours=1)).replace(minute=0, second=0)


async def skip_two_hours(world: World) -> None:
    await skip_to_next_hour(world)
    await skip_to_next_hour(world)


async def start_release(world: World) -> None:
    """Start a batch with an inner batch and an alert, and a run that waits for it."""
    then = jobs.then.envelope("ship", ["a"])
    alert = jobs.alert.envelope("alert")
    async with world.runtime.batch("outer", then=then, catch=alert) as outer, outer.batch("inner") as inner:
        await inner.dispatch(jobs.charge, "a")
    await jobs.then.options(after=outer).dispatch("news", ["a", "ship"])
    world.facts.batches = {"outer": outer.id, "inner": inner.id}


async def start_members(members: list[aj.Envelope], needs: list[str], world: World) -> None:
    async with world.runtime.batch("order", then=jobs.then.envelope("ship", needs)) as batch:
        await batch.dispatch_many(members)
    world.facts.batches["order"] = batch.id


async def start_rows(world: World) -> None:
    await start_members([jobs.charge.envelope("a"), jobs.bad_row.envelope("bad")], ["a"], world)


async def start_newsletter(world: World) -> None:
    letters = [jobs.newsletter.envelope(jobs.Letter(item=item)) for item in ("a/ok", "b")]
    await start_members(letters, ["a", "b"], world)


async def drop_bad_row(world: World) -> None:
    if run := find_run(world, "bad"):
        await world.runtime.runs.delete(run.id, force=True)
        world.facts.has_forced = True


def is_shipped_without_bad_row(world: World) -> bool:
    is_owed = world.facts.has_forced and world.facts.withdrawn.isdisjoint(["a", "ship"])
    return world.count_bookings("ship") == 1 or not is_owed


def post_entry(item: str, *earlier: str) -> Action:
    return dispatch(jobs.post, item, 7, list(earlier), idempotency_key=item)


def publish_entry(item: str, *earlier: str) -> Action:
    """Return a dispatch from a service that doesn't have the job, and so can't set the order."""

    async def publish(world: World) -> None:
        payload = {"item": item, "account": 7, "earlier": list(earlier)}
        async with aj.Runtime(store=world.database.url, clock=world.clock).client() as service:
            await service.dispatch(aj.Envelope(job="post", queue="default", payload=payload))

    return publish


def build_ledger(*, setup: Sequence[Action] = (), backlog: Sequence[Action] = ()) -> Application:
    return Application(
        jobs=[jobs.post],
        setup=setup,
        backlog=backlog,
        owed={"a": [], "b": []},
        events={"new entry": post_entry("c", "a", "b")},
        late_after=["b", "c"],
        delays_replays=True,
    )


def edit_price(price: int, delay: float = DELAY) -> Action:
    return dispatch(jobs.latest, f"p{price}", 1, price, delay=delay)


def build_debounce(*setup: Action) -> Application:
    return Application(
        jobs=[jobs.latest],
        setup=setup,
        backlog=[edit_price(2)],
        events={"new price": edit_price(3, delay=2)},
        is_consistent=has_latest_price,
        delays_replays=True,
    )


async def cancel_edit(price: int, world: World) -> None:
    await (await jobs.latest.options(delay=DELAY).dispatch(f"p{price}", 1, price)).cancel()


async def check_stream(world: World) -> None:
    if world.count_bookings("a") and not world.facts.has_deleted:
        first_id = next(iter(world.facts.labels))
        values = [entry.value async for entry in jobs.answer.handle(first_id).read_stream()]
        world.require(values == ["start", "end"], "streamed a failed attempt")


def has_shipment_or_refund(world: World) -> bool:
    return bool(world.facts.withdrawn) or world.count_bookings("ship") + world.count_bookings("refund") == 1


async def expire_charge(world: World) -> None:
    await jobs.charge.options(expires_in=DELAY).dispatch("b")
    world.facts.now += timedelta(seconds=2 * DELAY)
    world.facts.canceled["b"] = ("b",)  # As after a cancellation, only a recovery by ID may start it.


async def purge_tenant(world: World) -> None:
    await get_admin(world.runtime).tenants.purge("a", None)
    world.facts.canceled["a"] = ()
    world.facts.withdrawn.add("a")


async def approve(world: World) -> None:
    await world.runtime.runs.send(jobs.approval.key("k"), "decision", True)


def is_shipped_if_approved(world: World) -> bool:
    return bool(world.facts.withdrawn) or world.count_bookings("ship") == ("approve" in world.facts.events)


async def postpone_past_deadline(world: World) -> None:
    if run := find_run(world, "ship"):
        await world.runtime.runs.reschedule(run.id, world.facts.now + 2 * jobs.DAY)


async def correct_address(world: World) -> None:
    """Retry the order from its first step. Once the parcel has left, that would be an override."""
    if (run := find_run(world, "ship")) and not world.count_bookings("parcel"):
        await world.runtime.runs.retry(run.id, from_step="address")
        world.facts.canceled = {"parcel/old": ()}


BATCH_JOBS = (jobs.charge, jobs.then, jobs.catch)
CORE_APPLICATIONS = {
    "keyed": build_redelivery("a"),
    "timed_out": build_redelivery("a/lost"),
    "unkeyed": build_single_run(jobs.charge, "a"),
    "backoff": build_single_run(jobs.patient, "a/lost"),
    "one_child": build_parent("a"),
    "three_children": build_parent("a", "b", "c"),
    "fallback_paid": build_fallback("a/ok"),
    "fallback_failed": build_fallback("a/second"),
    "marked": Application(
        jobs=[jobs.marked, jobs.charge], setup=[dispatch(jobs.marked, "ship")], is_consistent=is_shipped_if_paid
    ),
    "saga_compensated": build_saga(refunds_failure=True, refund="deposit/ok"),
    "saga_compensating": build_saga(refunds_failure=True, refund="deposit"),
    "saga_half_finished": build_saga(refunds_failure=False, refund="deposit"),
    "chain": Application(
        jobs=[jobs.charge, jobs.then], setup=[start_chain], owed={"a": [], "b": ["a"]}, previous_links={"b": "a"}
    ),
    "batch": Application(
        jobs=BATCH_JOBS,
        setup=[partial(start_batch, ["a", "b"])],
        owed={"a": [], "b": [], "ship": ["a", "b"]},
        batches={"order": ["a", "b", "ship"]},
        members=["a", "b"],
        has_background_work=True,
    ),
    "batch_adopted": Application(
        jobs=BATCH_JOBS,
        setup=[start_adopting_batch],
        owed={"a": [], "ship": ["a"]},
        batches={"order": ["ship"]},
        members=["a"],
        has_background_work=True,
    ),
    "batch_half_filled": Application(
        jobs=[jobs.fill, *BATCH_JOBS],
        setup=[dispatch(jobs.fill, "fill")],
        owed={"ship": ["fill"]},
        has_background_work=True,
    ),
    "latest": Application(
        jobs=[jobs.latest],
        setup=[dispatch(jobs.latest, "p1", 1, 1), dispatch(jobs.latest, "p2", 1, 2)],
        events={"new price": dispatch(jobs.latest, "p3", 1, 3)},
        is_consistent=has_latest_price,
    ),
    "schedule": Application(
        jobs=[jobs.tick],
        setup=[partial(start_schedule, overlap="skip"), skip_to_next_hour, skip_to_next_hour],
        owed={"hour1": [], "hour2": []},
        events={"next tick": skip_to_next_hour},
        has_background_work=True,
        bulk_retries=3,  # Each recovers one tick.
    ),
}
"""The applications that are checked with three commands."""

FEATURE_APPLICATIONS = {
    "keyed_children": Application(
        jobs=[jobs.billing, jobs.charge], setup=[dispatch(jobs.billing, "bill")], owed={"a": [], "b": ["bill"]}
    ),
    "batch_nested": Application(
        jobs=[jobs.charge, jobs.then, jobs.alert],
        setup=[start_release],
        owed={"a": [], "ship": ["a"], "news": ["a", "ship"]},
        batches={"outer": ["a", "ship"], "inner": ["a"]},
        members=["a"],
        has_background_work=True,
    ),
    "batch_bad_row": Application(
        jobs=[jobs.charge, jobs.bad_row, jobs.then],
        setup=[start_rows],
        owed={"a": []},
        is_consistent=is_shipped_without_bad_row,
        commands={"delete bad --force": drop_bad_row},
        batches={"order": ["a", "bad", "ship"]},
        members=["a", "bad"],
        has_background_work=True,
    ),
    "batch_chunked": Application(
        jobs=[jobs.newsletter, jobs.then],
        setup=[start_newsletter],
        owed={"b": [], "ship": ["b"]},
        batches={"order": ["b", "ship"]},
        members=["b"],
        has_background_work=True,
    ),
    "batch_unkeyed": Application(
        jobs=[jobs.campaign, jobs.charge],
        setup=[dispatch(jobs.campaign, "fill")],
        owed={"b": ["fill"]},
        has_background_work=True,
    ),
    "checkpoint": build_redelivery("a", jobs.import_pages),
    "stream": Application(
        jobs=[jobs.answer], setup=[dispatch(jobs.answer, "a")], owed={"a": []}, check_reads=check_stream
    ),
    "throttled": Application(
        jobs=[jobs.digest],
        setup=[dispatch(jobs.digest, "a/first", 7)],
        owed={"a/first": []},
        events={"second request": dispatch(jobs.digest, "a/second", 7)},
    ),
    "rewind": Application(
        jobs=[jobs.fulfill, jobs.charge],
        setup=[dispatch(jobs.fulfill, "ship")],
        owed={"ship": [], "parcel/old": ["ship", "parcel/new"]},
        commands={"correct the address": correct_address},
    ),
    "debounce_failed": build_debounce(edit_price(1, delay=2)),
    "debounce_waiting": build_debounce(),
    "debounce_canceled": Application(
        jobs=[jobs.latest],
        backlog=[partial(cancel_edit, 1), partial(cancel_edit, 2)],
        is_consistent=lambda world: world.facts.price == 2 or "p2" in world.facts.deleted,
        delays_replays=True,
        bulk_retries=2,  # The runs share a unique key.
        retried_states=("dead_lettered", "canceled"),
    ),
    "ordered_held": build_ledger(setup=[post_entry("a"), post_entry("b", "a")]),
    "ordered_backlog": build_ledger(backlog=[publish_entry("a"), publish_entry("b", "a")]),
    "moved": Application(
        jobs=[jobs.export], old_jobs=[jobs.old_export], setup=[dispatch(jobs.old_export, "a", "ada")], owed={"a": []}
    ),
    "deadline": Application(
        jobs=[jobs.reminder],
        backlog=[dispatch(jobs.reminder, "ship", delay=DELAY)],
        owed={"ship": []},
        commands={"postpone past the deadline": postpone_past_deadline},
    ),
    "expiry": Application(
        jobs=[jobs.charge], setup=[dispatch(jobs.charge, "a", expires_in=DELAY), expire_charge], owed={"a": []}
    ),
    "approval": Application(
        jobs=[jobs.approval],
        setup=[dispatch(jobs.approval, "ship", idempotency_key="k")],
        is_consistent=is_shipped_if_approved,
        events={"approve": approve},
    ),
    "subscription": Application(
        jobs=[jobs.subscription],
        setup=[dispatch(jobs.subscription, "plan", idempotency_key="k")],
        owed={"month2": ["plan"], "month3": ["plan"]},
    ),
    "failure_callback": Application(
        jobs=[jobs.shipment], setup=[dispatch(jobs.shipment, "ship")], is_consistent=has_shipment_or_refund
    ),
    "outbox": Application(
        jobs=[jobs.outbox, jobs.then], setup=[dispatch(jobs.outbox, "a")], owed={"a": [], "receipt": ["a"]}
    ),
    "catch_up": Application(
        jobs=[jobs.tick],
        setup=[partial(start_schedule, overlap="queue", misfire="all"), skip_two_hours],
        owed={"hour1": [], "hour2": []},
        has_background_work=True,
        bulk_retries=2,  # Each recovers one tick.
    ),
    "tenants": Application(
        jobs=[jobs.invoice],
        setup=[dispatch(jobs.invoice, tenant, tenant=tenant, idempotency_key="k") for tenant in ("a", "b")],
        owed={"a": [], "b": []},
        commands={"purge tenant a": purge_tenant},
    ),
}
"""The applications that each add one feature, and are checked with two commands."""

APPLICATIONS = CORE_APPLICATIONS | FEATURE_APPLICATIONS
