"""Each dead letter creates one run of its job's `on_failure`."""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import suppress
from typing import Any

import httpx
import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._model.claims import Settlement
from actorjobs.testing import InlineDispatcher
from actorjobs.web import Dashboard, User
from tests.conftest import MakeRuntime
from tests.features.dependencies import failing_jobs
from tests.features.dependencies.failing_jobs import KILL_POINTS, Order, decline
from tests.support.fleet import Fleet, Host
from tests.support.waiting import TIMEOUT_SECONDS

DAY = 86400


class Reports:
    """A callback that records the failed runs that it has read."""

    def __init__(self, **options: Any) -> None:
        self.runs: list[aj.types.Run] = []
        self.is_broken = False

        @aj.job("orders:failed", **options)
        async def job(failure: aj.Failure, ctx: aj.JobContext) -> None:
            if self.is_broken:
                raise aj.Fail("The mail server rejected the message.")
            run = await failure.run()
            assert (failure.job, ctx.tenant, ctx.trace_id) == (run.job, run.tenant, run.trace_id)
            self.runs.append(run)

        self.job = job

    @property
    def ids(self) -> list[str]:
        return sorted(run.id for run in self.runs)


async def wait_for_callback(runtime: aj.Runtime, run_id: str) -> aj.types.Run:
    await runtime.runs.wait(run_id, TIMEOUT_SECONDS)
    [callback] = await runtime.runs.list(parent=run_id)  # It was committed with the dead letter.
    return await runtime.runs.wait(callback.id, TIMEOUT_SECONDS)


@pytest.mark.quick_everywhere
@pytest.mark.parametrize("encryption", [None, aj.Keys(aj.Keys.generate())], ids=["plain", "encrypted"])
async def test_callback_reads_the_failed_run(every_url: str, encryption: aj.Keys | None) -> None:
    options = {"encryption": encryption, "policy": aj.TenantIsolation()}
    async with aj.Runtime(store=every_url, jobs=[failing_jobs.charge], **options) as runtime:
        for tenant in ("acme", "globex", None):
            handle = await failing_jobs.charge.dispatch(Order(action="pay"), tenant=tenant)
            callback = await wait_for_callback(runtime, handle.id)
            assert callback.result == [tenant, "pay", "Fail"]
            assert callback.payload == {"run_id": handle.id, "job": "orders:charge"}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["in_thread", "in_child", "in_child_thread"])
async def test_every_kind_of_handler_can_be_a_callback(make_runtime: MakeRuntime, kind: str) -> None:
    charge = aj.job("orders:charge", on_failure=getattr(failing_jobs, kind))(decline)
    async with make_runtime(charge, policy=aj.TenantIsolation()) as runtime:
        handle = await charge.dispatch(Order(), tenant="acme")
        assert (await wait_for_callback(runtime, handle.id)).result == ["acme", "fail", "Fail"]


async def test_callback_follows_only_dead_letters(url: str, clock: aj.VirtualClock) -> None:
    reports = Reports(queue="alerts")

    class Other(BaseModel):
        action: int

    @aj.job("orders:charge", retry=aj.Retry(2, aj.Fixed(1)), timeout=5, on_failure=reports.job)
    async def charge(order: Order) -> None:
        if order.action == "raise":
            raise ValueError
        if order.action == "hang":
            await asyncio.Event().wait()
        if order.action == "fail while canceled":
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        if order.action != "succeed":
            raise aj.Fail("The card was declined.")

    async with aj.Runtime(store=url, jobs=[charge], clock=clock) as runtime:
        failed = [await charge.dispatch(Order(action=action)) for action in ("fail", "raise", "hang")]
        failed.append(await aj.JobRef("orders:charge", Other, None, queue="default").dispatch(Other(action=1)))
        await charge.dispatch(Order(action="succeed"))
        waiting = await charge.dispatch(Order(), delay=DAY)
        await charge.dispatch(Order(), after=waiting, expires_in=1)
        running = await charge.dispatch(Order(action="fail while canceled"))
        await clock.advance(1)
        await running.cancel()
        await clock.advance(60)
        await waiting.cancel()
        await clock.advance(60)
        assert reports.ids == [handle.id for handle in failed]
        errors = {run.errors[-1].name for run in reports.runs}
        assert errors == {"Fail", "ValueError", "AttemptTimedOut", "PayloadInvalid"}
        assert len(await runtime.runs.list(job="orders:failed", queue="alerts")) == 4

        await runtime.runs.retry(failed[0].id)
        await clock.advance(1)
        assert reports.ids.count(failed[0].id) == 2


async def test_callback_follows_every_kind_of_run(url: str, clock: aj.VirtualClock) -> None:
    reports = Reports()
    charge = aj.job("orders:charge", on_failure=reports.job)(decline)

    @aj.job("orders:import", chunk=aj.Chunk(2), on_failure=reports.job)
    async def import_orders(orders: list[Order]) -> list[Any]:
        return [aj.Fail("The order is invalid.") if order.action == "fail" else None for order in orders]

    class Ship(aj.DurableJob[Order, None]):
        name = "orders:ship"
        on_failure = reports.job

        async def perform(self, order: Order, ctx: aj.DurableContext) -> None:
            await ctx.step("charge", decline, order)

    class Express(Ship):
        name = "orders:express"

    schedule = aj.Schedule("renewal", job=charge.envelope(Order()), every=3600)
    jobs = [charge, import_orders, Ship, Express]
    async with aj.Runtime(store=url, jobs=jobs, schedules=[schedule], clock=clock) as runtime:
        await runtime.dispatch_many([import_orders.envelope(Order(action=action)) for action in ("fail", "succeed")])
        await aj.chain(Ship.step(Order()), charge.step(action="never")).dispatch()
        async with runtime.batch("orders") as batch:
            await batch.dispatch(Express, Order())
        await clock.advance(3600)
        assert sorted(run.job for run in reports.runs) == sorted(job.name for job in jobs)
        assert (await batch.progress()).total == 1


async def test_callback_has_its_own_options(url: str, clock: aj.VirtualClock) -> None:
    reports = Reports(priority=9, limits=aj.Rate(1, per=60, by="tenant"), trace="parent")
    charge = aj.job("orders:charge", on_failure=reports.job)(decline)
    observed: list[aj.types.Observation] = []
    options = {"defaults": aj.JobDefaults(tags=["shop"]), "observers": [observed.append]}
    async with aj.Runtime(store=url, jobs=[charge], clock=clock, **options) as runtime:
        for tenant in ("acme", "acme", "globex"):
            await charge.dispatch(Order(), tenant=tenant, meta={"email": "ada@example.org"})
        await clock.advance(1)
        assert sorted(run.tenant or "" for run in reports.runs) == ["acme", "globex"]
        callbacks = await runtime.runs.list(job="orders:failed")
        assert [(run.priority, run.tags, run.meta) for run in callbacks] == [(9, ("shop",), {})] * 3
    accepted = {item.run_id for item in observed if (item.event, item.job) == ("accepted", "orders:failed")}
    assert accepted == {run.id for run in callbacks}


async def test_payload_is_upcast_only_by_its_own_job(url: str, clock: aj.VirtualClock) -> None:
    seen: list[Any] = []

    @aj.job("orders:failed", retries=0)
    async def failed(failure: aj.Failure) -> None:
        seen.append(await failure.payload(refund))
        for other in (other_job, "orders:refund"):
            with pytest.raises(aj.InvalidOption, match="Expected the job 'orders:refund'") as error:
                await failure.payload(other)
            seen.append(error.type)

    async def handler(cents: int) -> None:
        raise aj.Fail("The card has expired.")

    def upcast(payload: dict[str, Any], version: int) -> dict[str, Any]:
        return {"cents": payload["cents"] * 100}

    refund = aj.job("orders:refund", version=2, upcast=upcast, on_failure=failed)(handler)
    other_job = aj.job("orders:other", version=2)(handler)
    async with aj.Runtime(store=url, jobs=[refund], clock=clock):
        await aj.job("orders:refund")(handler).dispatch(5)
        await clock.advance(1)
    assert seen == [{"cents": 500}, aj.InvalidOption, aj.InvalidOption]


@pytest.mark.slow_variants
@pytest.mark.parametrize("rescuer_has_job", [True, False], ids=["with the job", "without the job"])
async def test_callback_follows_a_poison_run(sqlite_url: str, rescuer_has_job: bool) -> None:
    reports = Reports()
    attempts: list[int] = []

    @aj.job("orders:crash", on_failure=reports.job)
    async def crash(ctx: aj.JobContext[Host]) -> None:
        attempts.append(ctx.attempt)
        await ctx.app.crash()

    async with Fleet(sqlite_url, crash, same_host=True, lease=3) as fleet:
        handle = await fleet.client.dispatch(crash)
        for seconds in (5, 5, 5, 310, 3610):
            await fleet.start()
            await fleet.clock.advance(seconds)
        if not rescuer_has_job:
            await fleet.start(jobs=[failing_jobs.in_worker])
            await fleet.clock.advance(60)
            assert (await handle.run()).state == "retrying"
        await fleet.start()
        await fleet.clock.advance(60)
        assert attempts == [1, 2, 3, 4, 5]
        assert [(run.id, run.reason, run.lost_attempts) for run in reports.runs] == [(handle.id, "poison", 5)]


async def test_settlement_whose_response_was_lost_creates_one_callback(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    repeated = asyncio.Event()
    async with make_runtime(failing_jobs.charge) as runtime:
        settle = runtime.store.attempts.settle

        async def settle_twice(settlements: list[Settlement], **options: Any) -> Any:
            await settle(settlements, **options)
            states = await settle(settlements, **options)
            repeated.set()
            return states

        monkeypatch.setattr(runtime.store.attempts, "settle", settle_twice)
        handle = await failing_jobs.charge.dispatch(Order())
        await repeated.wait()
        assert (await wait_for_callback(runtime, handle.id)).state == "succeeded"


@pytest.mark.long
@pytest.mark.parametrize("point", KILL_POINTS)
async def test_killed_worker_creates_exactly_one_callback(every_url: str, point: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[failing_jobs.charge]).client():
        handle = await failing_jobs.charge.dispatch(Order())
    worker = await asyncio.create_subprocess_exec(sys.executable, "-m", failing_jobs.__name__, every_url, point)
    assert await worker.wait() == -signal.SIGKILL
    async with aj.Runtime(store=every_url, jobs=[failing_jobs.charge], lease=3) as runtime:
        callback = await wait_for_callback(runtime, handle.id)
        assert callback.result == [None, "fail", "Fail"]
        assert (await runtime.runs.get(handle.id)).attempt == (1 if point == "after the commit" else 2)


@pytest.mark.slow
@pytest.mark.parametrize("in_batch", [False, True], ids=["alone", "in a batch"])
async def test_dead_letter_is_retained_until_its_callback_has_finished(
    url: str, clock: aj.VirtualClock, in_batch: bool
) -> None:
    reports = Reports(queue="alerts")
    charge = aj.job("orders:charge", on_failure=reports.job)(decline)
    async with aj.Runtime(store=url, jobs=[charge], clock=clock) as runtime:
        await runtime.queues.pause("alerts")
        if in_batch:
            async with runtime.batch("orders") as batch:
                handle = await batch.dispatch(charge, Order())
        else:
            handle = await charge.dispatch(Order())
        for _ in range(4):
            await clock.advance(days=20)
        await runtime.queues.resume("alerts")
        await clock.advance(60)
        assert reports.ids == [handle.id]
        await clock.advance(days=1)
        assert not await runtime.runs.list(job="orders:charge")


async def test_retried_run_is_retained_until_its_callback_has_finished(url: str, clock: aj.VirtualClock) -> None:
    reports = Reports(queue="alerts")

    @aj.job("orders:charge", on_failure=reports.job, retention=60)
    async def charge(order: Order, ctx: aj.JobContext) -> None:
        if ctx.attempt == 1:
            raise aj.Fail("The card was declined.")

    async with aj.Runtime(store=url, jobs=[charge], clock=clock) as runtime:
        await runtime.queues.pause("alerts")
        handle = await charge.dispatch(Order())
        await clock.advance(5)
        await runtime.runs.retry(handle.id)
        await clock.advance(days=1)
        assert (await handle.run()).state == "succeeded"


async def test_callback_survives_a_selector_that_cannot_read_it(make_runtime: MakeRuntime) -> None:
    def get_action(order: Order) -> str:
        return order.action

    reports = Reports()
    charge = aj.job("orders:charge", on_failure=reports.job)(decline)
    async with make_runtime(charge, queues={"default": aj.Queue(fair_by=get_action)}) as runtime:
        handle = await charge.dispatch(Order())
        assert (await wait_for_callback(runtime, handle.id)).state == "succeeded"


@pytest.mark.parametrize("by", [None, "tenant"])
def test_callback_behind_its_own_dead_letter_is_refused(by: str | None) -> None:
    queues = {"default": aj.Queue(limit=aj.Ordered(by=by, on_dead_letter="hold")), "alerts": aj.Queue()}
    aj.Runtime(jobs=[aj.job("orders:charge", on_failure=Reports(queue="alerts").job)(decline)], queues=queues)
    with pytest.raises(aj.InvalidOption, match=r"could never start.*another queue or key"):
        aj.Runtime(jobs=[aj.job("orders:charge", on_failure=Reports().job)(decline)], queues=queues)


async def test_payload_includes_the_defaults_that_a_chain_link_omits(make_runtime: MakeRuntime) -> None:
    @aj.job("exports:failed")
    async def failed(failure: aj.Failure) -> dict[str, Any]:
        return await failure.payload(export)

    @aj.job("exports:create")
    async def create() -> int:
        return 7

    @aj.job("exports:build", on_failure=failed)
    async def export(export_id: int, kind: str = "csv") -> None:
        raise aj.Fail("The export is empty.")

    async with make_runtime(create, export) as runtime:
        handle = await aj.chain(create.step(), export.step()).dispatch()
        assert (await wait_for_callback(runtime, handle.id)).result == {"export_id": 7, "kind": "csv"}


@pytest.mark.slow
async def test_erasure_includes_the_callback(make_runtime: MakeRuntime) -> None:
    async with make_runtime(failing_jobs.charge) as runtime:
        kept, erased = [await failing_jobs.charge.dispatch(Order(action=name)) for name in ("grace", "ada")]
        callback = await wait_for_callback(runtime, kept.id)
        await wait_for_callback(runtime, erased.id)
        assert (await runtime.privacy.erase("payload.action=ada", confirm=True)).is_erased
        assert {run.id for run in await runtime.runs.list()} == {kept.id, callback.id}


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["retry", "replay"])
async def test_callback_of_a_compensated_run_can_be_recovered(url: str, clock: aj.VirtualClock, verb: str) -> None:
    reports = Reports()
    reports.is_broken = True

    @aj.job("orders:fulfill", on_failure=reports.job)
    async def fulfill(ctx: aj.DurableContext) -> None:
        await ctx.compensate("refund", asyncio.sleep, 0)
        raise aj.Fail("The item is out of stock.")

    async with aj.Runtime(store=url, jobs=[fulfill], clock=clock) as runtime:
        handle = await fulfill.dispatch()
        await clock.advance(1)
        [callback] = await runtime.runs.list(parent=handle.id, state="dead_lettered")
        reports.is_broken = False
        await getattr(runtime.runs, verb)(callback.id)
        await clock.advance(1)
        assert reports.ids == [handle.id]


async def test_canceling_children_spares_a_callback(url: str, clock: aj.VirtualClock) -> None:
    reports = Reports(queue="alerts")
    charge = aj.job("orders:charge", on_failure=reports.job)(decline)

    @aj.job("orders:checkout")
    async def checkout() -> None:
        await charge.dispatch(Order())

    async with aj.Runtime(store=url, jobs=[checkout, charge], clock=clock) as runtime:
        await runtime.queues.pause("alerts")
        handle = await checkout.dispatch()
        await clock.advance(1)
        await handle.cancel(children=True)
        await runtime.queues.resume("alerts")
        await clock.advance(10)
    assert [run.job for run in reports.runs] == ["orders:charge"]


async def test_inline_dispatcher_performs_the_callback() -> None:
    reports = Reports()
    charge = aj.job("orders:charge", on_failure=reports.job)(decline)
    with InlineDispatcher(jobs=[charge]), aj.tenant("acme"), pytest.raises(aj.Fail):
        await charge.dispatch(Order())
    assert [(run.tenant, run.state) for run in reports.runs] == [("acme", "dead_lettered")]


def test_inline_dispatcher_performs_a_sync_callback() -> None:
    seen: list[Any] = []

    @aj.job("orders:failed")
    def failed(failure: aj.Failure) -> None:
        seen.append(failing_jobs.report_sync(failure))

    charge = aj.job("orders:charge", on_failure=failed)(decline)
    with InlineDispatcher(jobs=[charge]), pytest.raises(aj.Fail):
        charge.dispatch_sync(Order())
    assert seen == [[None, "fail", "Fail"]]


@pytest.mark.slow
async def test_pages_link_to_each_other(make_runtime: MakeRuntime) -> None:
    async with make_runtime(failing_jobs.charge) as runtime:
        handle = await failing_jobs.charge.dispatch(Order())
        callback = await wait_for_callback(runtime, handle.id)
        transport = httpx.ASGITransport(Dashboard(runtime, authorize=lambda request: User(name="ann", role="operator")))
        async with httpx.AsyncClient(transport=transport, base_url="http://test") as http:
            for page, label, target in (
                (handle.id, "Failure callback", callback.id),
                (callback.id, "Failed run", handle.id),
            ):
                items = (await http.get(f"/runs/{page}")).text.split("<li>")
                assert any(item.startswith(f'<a href="/runs/{target}"') and label in item for item in items)


class Localized(aj.Job[aj.Failure, None]):
    name = "orders:localized"
    locale: str

    async def perform(self, failure: aj.Failure, ctx: aj.JobContext) -> None: ...


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (failing_jobs.report, "got a plain function or method. Declare the callback as a job"),
        ("orders:failed", "Expected on_failure to be a job"),
        ([failing_jobs.in_worker], "Expected on_failure to be a job"),
        (failing_jobs.in_worker.options(queue="alerts"), "Expected on_failure to be a job"),
        (aj.JobRef("orders:failed", aj.Failure, None, queue="alerts"), "Expected on_failure to be a job"),
        (aj.Job, "on_failure|abstract"),
        (failing_jobs.charge, "whose payload is a Failure"),
        (aj.job("orders:failed", unique=aj.Unique())(failing_jobs.report), "cannot be unique"),
        (Localized, "cannot require constructor arguments"),
    ],
)
def test_unsuitable_callback_is_refused(value: Any, message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        aj.job("orders:charge", on_failure=value)(decline)


@pytest.mark.parametrize("wrap", [lambda method: method, staticmethod, classmethod])
def test_method_named_on_failure_is_refused(wrap: Any) -> None:
    with pytest.raises(aj.InvalidOption, match="Declare the callback as a job"):

        class Charge(aj.Job[Order, None]):
            name = "orders:charge"
            on_failure = wrap(lambda *args: None)

            async def perform(self, order: Order, ctx: aj.JobContext) -> None: ...
