"""Small applications, and the work that each owes once an outage has ended."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any

import actorjobs as aj
from tests.simulation.sequences import jobs
from tests.simulation.sequences.world import Action, World


@dataclass(frozen=True, kw_only=True)
class Application:
    jobs: Sequence[Any]
    setup: Sequence[Action]
    """The actions that create the failures. After each, workers run in an outage."""
    owed: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The items to book, each with the other items whose withdrawal makes it unnecessary."""
    is_consistent: Callable[[World], bool] = lambda _: True
    """A further check of the final state."""
    events: Mapping[str, Action] = field(default_factory=dict)
    """The actions that can each happen once, in place of a command."""
    owns_members: bool = True
    """Whether its batch created its members, so that canceling the batch withdraws them."""
    has_background_work: bool = False
    """Whether workers can create a run after all runs have finished."""
    bulk_retries: int = 1
    """The number of bulk retries that a full recovery takes."""

    def check_outcome(self, world: World) -> None:
        for item, others in self.owed.items():
            is_withdrawn = not world.facts.withdrawn.isdisjoint([item, *others])
            world.require(world.count_bookings(item) or is_withdrawn, "work left undone")
        world.require(self.is_consistent(world), "work left undone")


def dispatch(job: Any, *args: object, **options: object) -> Callable[[World], Any]:
    return lambda _: job.options(**options).dispatch(*args)


def build_single_run(job: Any, item: str) -> Application:
    return Application(jobs=[job], setup=[dispatch(job, item)], owed={item: []})


def build_redelivery(item: str) -> Application:
    """Return an application whose webhook is delivered again."""
    deliver = dispatch(jobs.charge, item, idempotency_key="k")

    async def redeliver(world: World) -> None:
        if world.count_bookings(item) or world.facts.has_deleted:  # A dispatch is new work once its run was deleted.
            return
        await deliver(world)
        world.facts.canceled.clear()

    return Application(jobs=[jobs.charge], setup=[deliver], owed={item: []}, events={"redeliver": redeliver})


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
    world.facts.batch_id = batch.id


async def start_adopting_batch(world: World) -> None:
    await jobs.charge.options(idempotency_key="a").dispatch("a")
    await start_batch(["a"], world)


def has_latest_price(world: World) -> bool:
    newest = 3 if "new price" in world.facts.events else 2
    return world.facts.price == newest or not world.facts.withdrawn.isdisjoint(["p2", "p3"])


async def start_schedule(world: World) -> None:
    await world.runtime.schedules.put(aj.Schedule("hourly", job=jobs.tick, cron="0 * * * *", overlap="skip"))


async def skip_to_next_hour(world: World) -> None:
    world.facts.now = (world.facts.now + timedelta(hours=1)).replace(minute=0, second=0)


BATCH_JOBS = (jobs.charge, jobs.then, jobs.catch)
APPLICATIONS = {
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
    "chain": Application(jobs=[jobs.charge, jobs.then], setup=[start_chain], owed={"a": [], "b": ["a"]}),
    "batch": Application(
        jobs=BATCH_JOBS,
        setup=[partial(start_batch, ["a", "b"])],
        owed={"a": [], "b": [], "ship": ["a", "b"]},
        has_background_work=True,
    ),
    "batch_adopted": Application(
        jobs=BATCH_JOBS,
        setup=[start_adopting_batch],
        owed={"a": [], "ship": ["a"]},
        owns_members=False,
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
        setup=[start_schedule, skip_to_next_hour, skip_to_next_hour],
        owed={"hour1": [], "hour2": []},
        events={"next tick": skip_to_next_hour},
        has_background_work=True,
        bulk_retries=3,  # Each recovers one tick.
    ),
}
