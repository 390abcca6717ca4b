"""Valid `Runtime` usage and the types that both checkers must infer. Never executed."""

from __future__ import annotations

from typing import Any, assert_type

from actorjobs import Envelope, JobContext, RunState, Schedule, TenantIsolation
from actorjobs._admin.bulk import BulkResult
from actorjobs._admin.diagnostics.explain import Explanation
from actorjobs._jobs.dispatch.chain import chain
from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._runtime.runtime import Runtime
from actorjobs.admin import PoolStatistics
from actorjobs.types import Accepted, Access, BatchInfo, CallNext, DispatchNext, Observation, Run

from .good import (
    WELCOME,
    BuildReport,
    Inherited,
    Numbers,
    Receipt,
    Session,
    add_up,
    export,
    plain,
    reference,
    reference_to_none,
    send_quietly,
    send_welcome,
    tick,
)


async def dispatching(runtime: Runtime) -> None:
    assert_type(await runtime.dispatch(send_welcome, WELCOME, delay=1), RunHandle[Receipt])
    assert_type(await runtime.dispatch(send_welcome.options(delay=1), WELCOME), RunHandle[Receipt])
    assert_type(await runtime.dispatch(send_quietly, WELCOME, tx=Session()), RunHandle[None])
    assert_type(await runtime.dispatch(add_up, Numbers([1])), RunHandle[int])
    assert_type(await runtime.dispatch(BuildReport, WELCOME, idempotency_key="x"), RunHandle[Receipt])
    assert_type(await runtime.dispatch(BuildReport.build(locale="de"), WELCOME), RunHandle[Receipt])
    assert_type(await runtime.dispatch(Inherited.build(city="Ulm"), WELCOME), RunHandle[int])
    assert_type(await runtime.dispatch(reference, WELCOME), RunHandle[Receipt])
    assert_type(await runtime.dispatch(reference_to_none, WELCOME), RunHandle[None])
    assert_type(await runtime.dispatch(export, 7, fmt="csv"), RunHandle[str])
    assert_type(await runtime.dispatch(export.options(delay=5), 7), RunHandle[str])
    assert_type(await runtime.dispatch(plain, 7), RunHandle[str])
    assert_type(await runtime.dispatch(tick), RunHandle[None])
    assert_type(await runtime.dispatch(send_welcome.envelope(WELCOME)), RunHandle[Any])
    assert_type(await runtime.dispatch_many([send_welcome.envelope(WELCOME)], tx=Session()), list[RunHandle[Any]])


schedules = [
    Schedule("a", job=send_welcome.options(priority=9), payload=WELCOME, cron="@daily", tz="Europe/Berlin"),
    Schedule("b", job=BuildReport, payload=WELCOME, every=60, misfire="skip", overlap="queue"),
    Schedule("c", job=export, payload={"report_id": 7}, every=60),
    Schedule("d", job=tick, every=60),
    Schedule("e", job=export.envelope(7, fmt="csv"), every=60),
]


async def batches_and_chains(runtime: Runtime) -> None:
    run = await runtime.dispatch(send_welcome, WELCOME, after=await runtime.dispatch(tick))
    async with runtime.batch("import", then=tick, catch=send_welcome.envelope(WELCOME)) as batch:
        assert_type(await batch.dispatch(send_welcome, WELCOME, after=[run, batch.id]), RunHandle[Receipt])
        assert_type(await batch.dispatch(BuildReport, WELCOME, delay=1), RunHandle[Receipt])
        assert_type(await batch.dispatch(export, 7, fmt="csv"), RunHandle[str])
        assert_type(await batch.dispatch(chain(tick.step(), export.step(7))), RunHandle[str])
    assert_type(await batch.progress(), BatchInfo)
    pipeline = chain(export.options(priority=9).step(7), BuildReport.step(email="x"), send_welcome.step(WELCOME))
    assert_type(await pipeline.dispatch(tx=Session()), RunHandle[Receipt])


runtime = Runtime(jobs=[send_welcome, export, BuildReport, "myapp.jobs"], queues={"emails": 20}, schedules=schedules)


class AsyncPolicy:
    async def allows(self, access: Access) -> bool:
        assert_type(access.run, Run | None)
        return access.caller == access.tenant


class AllowAll:
    def allows(self, access: Access) -> bool:
        return True


async def timed(ctx: JobContext[Any], call_next: CallNext) -> Any:
    return await call_next(ctx)


async def stamped(envelope: Envelope, call_next: DispatchNext) -> Accepted:
    return await call_next(envelope)


async def observe(observation: Observation) -> None:
    assert_type(observation.state, RunState | None)


guarded = Runtime(policy=AsyncPolicy(), middleware=[timed], dispatch_middleware=[stamped], observers=[observe, print])
isolated = Runtime(policy=TenantIsolation())
open_to_all = Runtime(policy=AllowAll())


async def managing(runtime: Runtime) -> None:
    assert_type(await runtime.runs.cancel_many(job="x", tag="y", rate=5, dry_run=True), BulkResult)
    assert_type(await runtime.runs.replay_many(state=RunState.CANCELED, delay=5, limit=3), BulkResult)
    assert_type(await runtime.runs.retry_many(everything=True, on_progress=print), BulkResult)
    assert_type(await runtime.runs.reschedule_many(payload={"customer_id": "7"}, rate=5), BulkResult)
    assert_type(await runtime.runs.explain("id"), Explanation)
    assert_type(runtime.statistics(), dict[str, PoolStatistics])
