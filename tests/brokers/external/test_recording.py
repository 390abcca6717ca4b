"""Job messages are neither altered, dropped, nor wrongly rejected while being recorded."""

from __future__ import annotations

import asyncio
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._brokers.rabbitmq import depth
from actorjobs._runtime.external import recorder
from tests.brokers.external.support import Broker, wait_until_finished, wait_until_recorded
from tests.brokers.pools import notifier_of
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, until

ECHO = "external:echo"


class Cleanup(BaseModel):
    dry_run: bool = Field(default=False, alias="dryRun")
    limit: int = 1


@aj.job("external:cleanup", queue="work", version=2, upcast=lambda _payload, _version: {})
async def cleanup(payload: Cleanup) -> bool:
    return payload.dry_run


class Line(BaseModel):
    item: str
    id: UUID = Field(default_factory=uuid4)


class Order(BaseModel):
    lines: list[Line]


@aj.job("external:order", queue="work")
async def order(payload: Order) -> None: ...


@aj.job("external:debounced", queue="work", unique=aj.Unique(["page"], while_="queued", on_conflict="replace"))
async def debounced(page: int, revision: int) -> None: ...


async def add_tag(envelope: aj.Envelope, call_next: aj.DispatchNext) -> aj.Accepted:
    return await call_next(envelope.model_copy(update={"tags": ("seen",)}))


@pytest.fixture(autouse=True)
def without_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder, "RETRY_DELAY", 0)


@pytest.mark.core
async def test_payload_of_an_unknown_job_keeps_its_aliased_fields(broker: Broker, any_url: str) -> None:
    async with broker.runtime(store=any_url, dispatch_middleware=[add_tag]) as worker:
        await broker.publish("external:cleanup", {"dryRun": True})
        [run] = await wait_until_recorded(worker, 1)
        await broker.publish(ECHO, {"text": "later"})
        [later] = [other for other in await wait_until_recorded(worker, 2) if other.job == ECHO]
        await worker.runs.wait(later.id, timeout=TIMEOUT_SECONDS)
        assert (await worker.runs.get(run.id)).attempt == 0
    async with broker.runtime(cleanup, store=any_url) as worker:
        finished = await worker.runs.wait(run.id, timeout=TIMEOUT_SECONDS)
        assert (finished.result, finished.max_attempts) == (True, 1)
        assert await (await worker.runs.replay(run.id)).result(timeout=TIMEOUT_SECONDS) is True


async def test_dead_letter_names_only_the_invalid_field(broker: Broker) -> None:
    async with broker.runtime(dispatch_middleware=[add_tag]) as worker:
        await broker.publish("external:login", {"userName": "ada"})
        [run] = await wait_until_finished(worker, 1)
    assert (run.state, run.errors[-1].message) == (aj.RunState.DEAD_LETTERED, "payload.password: Field required")


async def test_redelivery_is_a_duplicate_despite_generated_defaults(broker: Broker) -> None:
    async with broker.runtime(order) as worker:
        for count in (1, 2):
            await broker.publish("external:order", {"lines": [{"item": "tea"}]}, message_id="order-1")
            assert len(await wait_until_recorded(worker, count)) == 1
        await broker.publish("external:order", {"lines": [{"item": "coffee"}]}, message_id="order-1")
        assert (await broker.take_reason()).startswith("IdempotencyConflict")


async def test_debounced_job_accepts_message_ids(broker: Broker) -> None:
    async with broker.runtime(debounced) as worker:
        for revision in (1, 2):
            payload = {"page": 7, "revision": revision}
            await broker.publish("external:debounced", payload, message_id=str(revision), headers={"delay": 3600})
            [run] = await wait_until_recorded(worker, revision)
            assert run.payload == payload


async def test_run_id_of_another_tenant_is_rejected(broker: Broker) -> None:
    run_id = str(uuid4())
    async with broker.runtime() as worker:
        await broker.publish(ECHO, {"text": "a"}, headers={"run-id": run_id, "tenant": "acme"})
        await wait_until_recorded(worker, 1)
        await broker.publish(ECHO, {"text": "a"}, headers={"run-id": run_id, "tenant": "globex"})
        assert "another job or tenant" in await broker.take_reason()


async def test_policy_that_needs_the_database_rejects_nothing_during_an_outage(
    broker: Broker, postgres_url: str
) -> None:
    class ReadsDatabase:
        calls = 0

        async def allows(self, access: aj.Access) -> bool:
            self.calls += access.is_external
            await worker.store.now()
            return True

    policy = ReadsDatabase()
    async with Proxy(postgres_url) as database, broker.runtime(store=database.url, policy=policy) as worker:
        database.refuse()
        database.reset()
        await broker.publish(ECHO, {"text": "a"})
        await until(lambda: policy.calls > recorder.MAX_TRIES or notifier_of(worker).stats.external_jobs["rejected"])
        database.heal()
        assert [run.result for run in await wait_until_finished(worker, 1)] == ["a"]


async def test_failing_policy_is_retried_and_then_named_as_the_reason(broker: Broker) -> None:
    calls: list[Any] = []

    class Failing:
        def allows(self, access: aj.Access) -> bool:
            calls.append(access)
            raise ConnectionError

    async with broker.runtime(policy=Failing()):
        await broker.publish(ECHO, {"text": "a"})
        assert "policy raised an error" in await broker.take_reason()
    assert len(calls) == recorder.MAX_TRIES


async def test_hung_middleware_times_out(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(envelope: aj.Envelope, call_next: aj.DispatchNext) -> aj.Accepted:
        await asyncio.Event().wait()
        raise AssertionError

    monkeypatch.setattr(recorder, "RECORD_TIMEOUT", 0.01)
    async with broker.runtime(dispatch_middleware=[hang]):
        await broker.publish(ECHO, {"text": "a"})
        assert (await broker.take_reason()).startswith("TimeoutError")


async def test_worker_is_not_idle_while_it_records_a_job(broker: Broker) -> None:
    entered = asyncio.Event()

    async def hold(envelope: aj.Envelope, call_next: aj.DispatchNext) -> aj.Accepted:
        entered.set()
        await broker.latch.is_open.wait()
        return await call_next(envelope)

    async with broker.runtime(dispatch_middleware=[hold]) as worker:
        await broker.publish(ECHO, {"text": "a"})
        await until(entered.is_set)
        assert not worker.is_idle
        broker.latch.is_open.set()
        await wait_until_finished(worker, 1)
        await until(lambda: worker.is_idle)


async def test_backlog_of_published_jobs_is_recorded_ahead_of_the_pool(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store never has a backlog here, because the pool takes one job at a time."""

    @aj.job("external:paced", queue="work")
    async def paced() -> None:
        await asyncio.sleep(0.1)

    monkeypatch.setattr(depth, "INTERVAL", 0.5)
    await asyncio.gather(*(broker.publish("external:paced") for _ in range(600)))
    async with broker.runtime(paced, queues={"work": 2}) as worker:
        await until(lambda: notifier_of(worker).stats.external_jobs["recorded"] == 600)
        assert (await worker.runs.count_by_state())[aj.RunState.QUEUED] > 10
