"""RabbitMQ's counts of ready messages, unacknowledged messages, and consumers.

Everything that runs on a timer is off unless a test turns it on, so that a correction
cannot hide a counting error, and a slow machine cannot cause one.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import uuid4

import aiormq
import pytest
from pamqp.commands import Basic

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Declarer, Topology
from actorjobs._brokers.rabbitmq import consumer as consumer_module
from actorjobs._brokers.rabbitmq import depth as depth_module
from actorjobs._brokers.rabbitmq import ledger as ledger_module
from actorjobs._brokers.rabbitmq import notifications as notifications_module
from actorjobs._brokers.rabbitmq import notifier as notifier_module
from actorjobs._brokers.rabbitmq.connection import Connection
from actorjobs._brokers.rabbitmq.consumer import FAST_PREFETCH, PoolState, QueueConsumer
from actorjobs._engine import fetcher
from actorjobs._store.schema.tables import queues
from actorjobs._store.schema.tables import runs as runs_table
from actorjobs.config import EMBEDDED
from tests.brokers.pools import notifier_of, quick
from tests.brokers.topologies import forget
from tests.support.rabbitmq.conftest import ctl, rabbitmq_url
from tests.support.rabbitmq.nodes import Ctl
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until
from tests.system.faults import app as faults_app
from tests.system.faults.bench import Bench, kill_process

__all__ = ["ctl", "rabbitmq_url"]

HOUR = 3600.0
NEVER = HOUR

Correct = Callable[[], Awaitable[object]]


@dataclass
class Gate:
    """Application state that lets a given number of attempts end."""

    permits: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(0))
    blocked: int = 0
    passed: int = 0

    async def enter(self) -> None:
        self.blocked += 1
        try:
            await self.permits.acquire()
        finally:
            self.blocked -= 1
        self.passed += 1

    async def release(self, attempts: int) -> None:
        target = self.passed + attempts
        for _ in range(attempts):
            self.permits.release()
        await until(lambda: self.passed == target)


@aj.job("depth:gated", queue="work")
async def gated(ctx: aj.JobContext[Gate]) -> None:
    await ctx.app.enter()


@aj.job("depth:limited", queue="work", limits=[aj.Concurrency(1, key="one")])
async def limited(ctx: aj.JobContext[Gate]) -> None:
    await ctx.app.enter()


@aj.job("depth:slow", queue="work", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.5)))
async def slow(ctx: aj.JobContext[Gate], fails: bool) -> None:
    await asyncio.sleep(2 * fetcher.PREFETCH_THRESHOLD_SECONDS)
    await ctx.app.enter()
    if fails and ctx.attempt == 1:
        raise RuntimeError("Simulated failure.")


@aj.job("depth:failing", queue="work", retry=aj.Retry(attempts=2, backoff=aj.Fixed(1200)))
async def failing() -> None:
    raise RuntimeError("Simulated failure.")


@aj.job("depth:suspended", queue="work")
async def suspended(ctx: aj.DurableContext[Gate]) -> None:
    await ctx.wait_for("approval", int)


@aj.job("depth:elsewhere", queue="b")
async def elsewhere() -> None:
    pass


JOBS: list[Any] = [gated, limited, slow, failing, suspended, elsewhere, quick, faults_app.work]


class Site:
    """A namespace with a client, workers, and an operator's view of the queue `work`."""

    def __init__(self, *, store: str, broker: str, namespace: str, channel: Any, stack: AsyncExitStack) -> None:
        self.topology = Topology(namespace)
        self.work = self.topology.work_queue("work")
        self.channel: aiormq.Channel = channel
        self.gate = Gate()
        self.stack = stack
        self.options: dict[str, Any] = {"store": store, "broker": broker, "namespace": namespace, "jobs": JOBS}
        self.client = aj.Runtime(**self.options)
        self._workers: list[aj.Runtime] = []

    async def serve(self, concurrency: int, *, queue: str = "work", **options: Any) -> aj.Runtime:
        defaults: dict[str, Any] = {"queues": {queue: concurrency}, "context": lambda: nullcontext(self.gate)}
        worker = aj.Runtime(**self.options | defaults | {"grace": 0} | options)
        await worker.open(only={queue: None})
        self.stack.push_async_callback(worker.close)
        if queue == "work":
            self._workers.append(worker)
        return worker

    async def dispatch(self, count: int, job: str = "depth:gated") -> list[str]:
        handles = await self.client.dispatch_many([self.client.envelope(job, {}) for _ in range(count)])
        return [handle.id for handle in handles]

    async def serve_backlog(self, runs: int, concurrency: int, **options: Any) -> aj.Runtime:
        """Dispatch runs, then start a worker and wait until its pool is blocked."""
        await self.dispatch(runs)
        await self.expect(ready=runs, held=0, consumers=0)
        worker = await self.serve(concurrency, **options)
        await until(lambda: self.gate.blocked == concurrency)
        await self.expect(ready=runs - concurrency, held=concurrency)
        return worker

    async def counts(self, name: str | None = None) -> tuple[int, int]:
        """Return RabbitMQ's numbers of ready messages and of consumers."""
        declared = await self.channel.queue_declare(name or self.work, passive=True)
        return declared.message_count or 0, declared.consumer_count or 0

    async def expect(self, *, ready: int, held: int, consumers: int = 1) -> None:
        """Wait for these counts. Only the workers know `held`, as AMQP does not report it."""
        seen = None
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                while (seen := (*await self.counts(), self._count_held())) != (ready, consumers, held):
                    await asyncio.sleep(0.02)
        assert seen == (ready, consumers, held)

    def _count_held(self) -> int:
        return sum(len(consumer_of(worker)._ledger.held) for worker in self._workers if worker.is_open)

    async def take(self, name: str, at_least: int = 1) -> set[tuple[Any, ...]]:
        """Empty a queue, and return the job, run ID, and attempt of each message."""
        taken: set[tuple[Any, ...]] = set()
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                message = await self.channel.basic_get(name, no_ack=True)
                if isinstance(message.delivery, Basic.GetOk):
                    headers = message.header.properties.headers or {}
                    assert (message.header.properties.message_type, message.body) == ("actorjobs.notification", b"1")
                    taken.add((headers["actorjobs-job"], headers["actorjobs-run-id"], headers["actorjobs-attempt"]))
                elif len(taken) >= at_least:
                    return taken
                else:
                    await asyncio.sleep(0.02)

    async def has_ready(self, at_least: int) -> bool:
        return (await self.counts())[0] >= at_least

    async def has_runs(self, *, ready: int, running: int) -> bool:
        counts = (await self.client.store.queues.backlog()).queues["work"]
        return (counts.ready, counts.running) == (ready, running)


def consumer_of(worker: aj.Runtime) -> QueueConsumer:
    return notifier_of(worker)._consumers["work"]


def tick(worker: aj.Runtime) -> None:
    """Fire the consumer's timer now."""
    consumer = consumer_of(worker)
    assert consumer._timer is not None
    consumer._timer.cancel()
    consumer._tick()


@pytest.fixture(autouse=True)
def without_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumer_module, "TICK_SECONDS", NEVER)
    monkeypatch.setattr(depth_module, "INTERVAL", NEVER)
    monkeypatch.setattr(notifier_module, "RELEASE_TIMEOUT", TIMEOUT_SECONDS)
    monkeypatch.setattr(notifier_module, "FLUSH_TIMEOUT", TIMEOUT_SECONDS)
    monkeypatch.setattr(fetcher, "PREFETCH_THRESHOLD_SECONDS", 0)
    monkeypatch.setattr(fetcher, "DEEP_PREFETCH_THRESHOLD_SECONDS", 0)


@pytest.fixture(scope="module")
def namespace(rabbitmq_server: str) -> Iterator[str]:
    """Yield one namespace for all tests, because the delay queues are slow to declare."""
    name = f"depth-{uuid4().hex[:12]}"
    yield name
    asyncio.run(forget(rabbitmq_server, name))


@pytest.fixture
def store_url(postgres_url: str) -> str:
    return postgres_url


@pytest.fixture
async def site(store_url: str, rabbitmq_server: str, namespace: str, connection: Connection) -> AsyncGenerator[Site]:
    channel = await connection.channel()
    async with AsyncExitStack() as stack:
        site = Site(store=store_url, broker=rabbitmq_server, namespace=namespace, channel=channel, stack=stack)
        await stack.enter_async_context(site.client.client())
        await notifier_of(site.client)._publishing.wait_for_first_attempt()  # It declares the delay queues.
        await Declarer(site.topology).queue(connection, "work")
        await site.client.store.queues.declare(["work"])
        yield site
    await (await connection.channel()).queue_delete(site.work)


@pytest.fixture
async def correct(site: Site, monkeypatch: pytest.MonkeyPatch) -> Correct:
    """Hold the reconciler's lease, and return a function that hands it to the workers."""
    monkeypatch.setattr(depth_module, "INTERVAL", 0.1)
    monkeypatch.setattr(depth_module, "ROTATION_STEP_SECONDS", 0.2)
    monkeypatch.setattr(depth_module, "MAX_COUNTING_SHARE", 1)
    monkeypatch.setattr(depth_module, "LEASE_SECONDS", NEVER)
    store = site.client.store
    assert await store.depth.acquire_lease("work", "test", NEVER)
    return lambda: store.depth.acquire_lease("work", "test", 0)


# --- counting --------------------------------------------------------------------------------------------------------


async def test_counts_follow_a_backlog_that_predates_the_worker(site: Site) -> None:
    await site.serve_backlog(30, concurrency=4)
    for ended, ready, held in [(1, 25, 4), (9, 16, 4), (16, 0, 4), (3, 0, 1), (1, 0, 0)]:
        await site.gate.release(ended)
        await becomes(lambda ready=ready, held=held: site.has_runs(ready=ready, running=held))
        await site.expect(ready=ready, held=held)


async def test_old_publishing_channel_is_replaced_and_closed_later(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    channels: list[aiormq.abc.AbstractChannel] = []
    publish = notifications_module.Publisher._publish

    async def record_channel(publisher: Any, channel: aiormq.abc.AbstractChannel, batch: Any) -> None:
        if batch:
            channels.append(channel)
        await publish(publisher, channel, batch)

    monkeypatch.setattr(notifications_module.Publisher, "_publish", record_channel)
    monkeypatch.setattr(notifications_module, "MAX_CHANNEL_AGE", 0)
    for batches in range(1, 5):
        await site.dispatch(30)
        await site.expect(ready=30 * batches, held=0, consumers=0)
    # The replacement does not wait for the next dispatch.
    await until(lambda: [channel.is_closed for channel in channels] == [True, True, True, False])


async def test_dispatches_to_a_blocked_pool_stay_ready(site: Site) -> None:
    await site.serve_backlog(3, concurrency=2)
    await site.dispatch(10)
    await site.expect(ready=11, held=2)
    await site.serve(3)
    await until(lambda: site.gate.blocked == 5)
    await site.expect(ready=8, held=5, consumers=2)


async def test_acknowledgments_carry_over_when_runs_outpace_messages(site: Site, rabbitmq_server: str) -> None:
    proxy = await site.stack.enter_async_context(Proxy(rabbitmq_server))
    await site.serve_backlog(50, concurrency=4, broker=proxy.url)
    proxy.delay(1, to_server=False)
    await site.gate.release(30)
    await becomes(lambda: site.has_runs(ready=16, running=4))
    proxy.delay(0)
    await site.expect(ready=16, held=4)


async def test_limited_runs_leave_the_queue(site: Site) -> None:
    await site.dispatch(10, "depth:limited")
    await site.expect(ready=10, held=0, consumers=0)
    await site.serve(4)
    await site.expect(ready=0, held=1)
    assert await site.has_runs(ready=9, running=1)


async def test_paused_runs_leave_the_queue_until_it_is_resumed(site: Site, correct: Correct) -> None:
    worker = await site.serve_backlog(10, concurrency=2)
    await site.client.queues.pause("work")
    await until(lambda: worker.statistics()["work"].is_paused)
    await site.dispatch(5)
    await site.gate.release(1)
    await site.expect(ready=0, held=1)
    await site.client.queues.resume("work")
    await until(lambda: site.gate.blocked == 2)
    await correct()
    await site.expect(ready=12, held=2)


async def test_paused_queue_drains_while_every_slot_is_busy(site: Site, correct: Correct) -> None:
    worker = await site.serve_backlog(30, concurrency=2)
    await site.client.queues.pause("work")
    await until(lambda: worker.statistics()["work"].is_paused)
    tick(worker)
    await site.expect(ready=0, held=2)
    await site.channel.basic_publish(
        b"{}", routing_key=site.work, properties=Basic.Properties(message_type="depth:gated")
    )
    await becomes(lambda: site.has_runs(ready=29, running=2))
    await site.expect(ready=0, held=2)
    assert notifier_of(worker).stats.notifications["published"] <= 4  # Only the held messages are replaced.
    await site.client.queues.resume("work")
    await until(lambda: not worker.statistics()["work"].is_paused)
    tick(worker)
    await correct()
    await site.expect(ready=29, held=2)


async def test_canceled_runs_are_not_ready(site: Site) -> None:
    await site.dispatch(5)
    await site.expect(ready=5, held=0, consumers=0)
    await site.client.runs.cancel_many(job="depth:gated")
    [queue] = [queue for queue in await site.client.queues.list() if queue.name == "work"]
    assert (queue.ready, queue.waiting, queue.unrecorded) == (0, 0, 5)


async def test_store_outage_does_not_drain_the_queue(
    site: Site, store_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fetcher, "CLAIM_RETRY_DELAY", 0.05)
    proxy = await site.stack.enter_async_context(Proxy(store_url))
    worker = await site.serve(2, store=proxy.url)
    consumer = consumer_of(worker)
    await until(lambda: consumer._pool_state is PoolState.IDLE)
    proxy.refuse()
    proxy.reset()
    await site.dispatch(10)
    await until(lambda: consumer.received >= 2)
    waits: list[bool] = []
    pool_waiting = consumer.pool_waiting

    def record_wait(*, is_drained: bool) -> None:
        waits.append(is_drained)
        pool_waiting(is_drained=is_drained)

    monkeypatch.setattr(consumer, "pool_waiting", record_wait)
    await until(lambda: len(waits) >= 3)
    await becomes(lambda: site.has_ready(8))  # The worker may publish its two messages again for other workers.
    assert (consumer.received, len(consumer._ledger.held)) == (2, 2)
    proxy.heal()
    await site.gate.release(10)
    await site.expect(ready=0, held=0)


async def test_runs_found_without_a_message_become_unacknowledged(site: Site) -> None:
    worker = await site.serve(4)
    async with aj.Runtime(**site.options | {"broker": EMBEDDED}).client() as client:
        handles = [await client.dispatch(gated) for _ in range(3)]
    await until(lambda: site.gate.blocked == 3)
    await site.expect(ready=0, held=0)
    tick(worker)
    await site.expect(ready=0, held=3)
    held = {delivery.attempt.run_id for delivery in consumer_of(worker)._ledger.held if delivery.attempt}
    assert held == {handle.id for handle in handles}


async def test_old_messages_are_replaced(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    worker = await site.serve_backlog(5, concurrency=2)
    consumer = consumer_of(worker)
    originals = set(consumer._ledger.held)
    with monkeypatch.context() as patch:
        patch.setattr(ledger_module, "MAX_HOLD_SECONDS", 0)
        tick(worker)
        await until(lambda: consumer.received >= 10)
    await site.expect(ready=3, held=2)
    assert originals.isdisjoint(consumer._ledger.held)


async def test_consumer_count_never_drops_when_the_prefetch_changes(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    consumers_after_cancel: list[int] = []
    basic_cancel = aiormq.Channel.basic_cancel

    async def cancel_and_count(channel: aiormq.Channel, consumer_tag: str, **options: Any) -> Any:
        result = await basic_cancel(channel, consumer_tag, **options)
        # RabbitMQ 3.10 counts a canceled consumer until its messages are acknowledged.
        consumers_after_cancel.append(min((await site.counts())[1], len(channel.consumers)))
        return result

    async def expect_prefetch(prefetch: int) -> None:
        changes = len(consumers_after_cancel)
        tick(worker)
        await until(lambda: len(consumers_after_cancel) > changes)
        subscription = consumer_of(worker)._subscription
        assert subscription is not None
        assert subscription.prefetch == prefetch

    worker = await site.serve_backlog(40, concurrency=2)
    monkeypatch.setattr(aiormq.Channel, "basic_cancel", cancel_and_count)
    await site.client.queues.scale("work", 5)
    await until(lambda: site.gate.blocked == 5)
    await expect_prefetch(5)
    await site.expect(ready=35, held=5)

    await site.gate.release(20)
    await until(lambda: consumer_of(worker).pace.attempts_ended == 20 and site.gate.blocked == 5)
    await site.expect(ready=15, held=5)
    held = consumer_of(worker)._ledger.held
    last_tag = held[-1].tag
    with monkeypatch.context() as patch:
        patch.setattr(fetcher, "PREFETCH_THRESHOLD_SECONDS", math.inf)
        await expect_prefetch(FAST_PREFETCH)
    # Wait for the replacements too, which a slow pool would forward as new notifications.
    await until(lambda: len(held) == 20 and held[0].tag > last_tag)
    await expect_prefetch(5)
    await site.expect(ready=15, held=5)
    assert consumers_after_cancel == [1, 1, 1]


@pytest.mark.parametrize(("finished", "grace"), [(2, NEVER), (0, 0)], ids=["finished", "interrupted"])
async def test_shutdown_leaves_one_message_per_waiting_run(site: Site, finished: int, grace: float) -> None:
    worker = await site.serve_backlog(10, concurrency=2, grace=grace)
    load = consumer_of(worker)._load
    closing = asyncio.create_task(worker.close())
    await until(lambda: load.is_stopping)
    await site.gate.release(finished)
    await closing
    assert await site.has_runs(ready=10 - finished, running=0)
    await site.expect(ready=10 - finished, held=0, consumers=0)


# --- headers ---------------------------------------------------------------------------------------------------------


async def test_each_dispatch_has_a_message_that_names_it(site: Site) -> None:
    single = await site.client.dispatch(quick)
    many = await site.dispatch(3)
    expected = {("brokers:quick", single.id, 1), *(("depth:gated", run_id, 1) for run_id in many)}
    assert await site.take(site.work, 4) == expected


async def test_message_wakes_an_idle_pool(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    # Polls and the database's notifications would wake the pool too.
    monkeypatch.setattr("actorjobs._brokers.notifier.POLL_SECONDS", NEVER)
    for method in ("record_poll", "_on_notification"):
        monkeypatch.setattr(notifier_module.RabbitNotifier, method, lambda *_args, **_options: None)
    worker = await site.serve(3)
    for count in (1, 2, 3):
        await until(lambda: consumer_of(worker)._pool_state is PoolState.IDLE)
        await site.dispatch(1)
        await until(lambda count=count: site.gate.blocked == count)


async def test_retry_and_delay_wait_in_the_queues_named_for_their_duration(site: Site) -> None:
    await site.serve(1)
    retried = await site.client.dispatch(failing)
    delayed = await site.client.dispatch(quick.options(delay=24 * HOUR))
    prefix = site.topology.prefix
    assert await site.take(f"{prefix}delay.13.13m39s") == {("depth:failing", retried.id, 2)}
    assert await site.take(f"{prefix}delay.19.14h34m") == {("brokers:quick", delayed.id, 1)}
    await site.expect(ready=0, held=0)


async def test_unblocked_chain_link_has_a_message(site: Site, connection: Connection) -> None:
    await Declarer(site.topology).queue(connection, "b")
    last = await aj.chain(gated.step(), elsewhere.step()).dispatch()
    await site.serve(1)
    other = site.topology.work_queue("b")
    await until(lambda: site.gate.blocked == 1)
    assert await site.counts(other) == (0, 0)
    await site.gate.release(1)
    assert await site.take(other) == {("depth:elsewhere", last.id, 1)}


async def test_resumed_run_has_a_message(site: Site) -> None:
    handle = await site.client.dispatch(suspended)
    await site.expect(ready=1, held=0, consumers=0)
    worker = await site.serve(1)
    await until(lambda: consumer_of(worker).pace.attempts_ended == 1)
    await site.expect(ready=0, held=0)
    await worker.close()
    await site.client.runs.send(handle.id, "approval", 1)
    assert await site.take(site.work) == {("depth:suspended", handle.id, 2)}


# --- correcting ------------------------------------------------------------------------------------------------------


async def test_burst_beyond_the_budget_is_corrected(
    site: Site, correct: Correct, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifications_module, "BURST_BUDGET", 10)
    monkeypatch.setattr(notifications_module, "BUDGET_PER_SECOND", 0)
    await site.dispatch(50)
    await site.expect(ready=11, held=0, consumers=0)
    await site.serve(2)
    await site.expect(ready=9, held=2)
    await correct()
    await site.expect(ready=48, held=2)


class Corrections:
    """The corrections that are tested on more than one database."""

    async def test_purge_is_corrected(self, site: Site, correct: Correct) -> None:
        await site.serve_backlog(30, concurrency=2)
        await site.channel.queue_purge(site.work)
        await site.expect(ready=0, held=2)
        await correct()
        await site.expect(ready=28, held=2)

    async def test_canceled_runs_are_corrected(self, site: Site, correct: Correct) -> None:
        await site.serve_backlog(10, concurrency=2)
        for run_id in await site.dispatch(12):
            await site.client.runs.cancel(run_id)
        await site.expect(ready=20, held=2)
        await correct()
        await site.expect(ready=8, held=2)


class TestCorrectionsOnPostgres(Corrections):
    pass


class TestCorrectionsOnMariadb(Corrections):
    @pytest.fixture
    def store_url(self, mariadb_url: str) -> str:
        return mariadb_url


async def test_published_jobs_behind_stale_notifications_are_recorded(
    site: Site, correct: Correct, monkeypatch: pytest.MonkeyPatch
) -> None:
    consumer = consumer_of(await site.serve_backlog(12, concurrency=2))
    for run_id in await site.dispatch(3):
        await site.client.runs.cancel(run_id)
    await site.expect(ready=13, held=2)
    for number in range(5):
        properties = Basic.Properties(message_type="depth:gated", message_id=f"job-{number}", priority=0)
        await site.channel.basic_publish(b"{}", routing_key=site.work, properties=properties)
    await site.expect(ready=18, held=2)
    recorded_at_discard: list[int] = []
    discard = consumer.discard

    def record_discard(messages: int) -> None:
        recorded_at_discard.append(consumer.job_messages)
        discard(messages)

    monkeypatch.setattr(consumer, "discard", record_discard)
    await correct()
    await becomes(lambda: site.has_runs(ready=15, running=2))
    await until(lambda: recorded_at_discard)
    await site.expect(ready=15, held=2)
    assert recorded_at_discard[0] == 5


@pytest.mark.usefixtures("correct")
async def test_leader_tops_up_a_queue_without_consumers(site: Site) -> None:
    run_ids = await site.dispatch(20)
    await site.client.dispatch(quick.options(delay=48 * HOUR))
    await site.expect(ready=20, held=0, consumers=0)
    await site.channel.queue_purge(site.work)
    leader = await site.serve(1, queue="b")
    await becomes(lambda: site.has_ready(20))
    await leader.close()
    assert await site.take(site.work) == {("depth:gated", run_id, 1) for run_id in run_ids}


@pytest.mark.usefixtures("correct")
@pytest.mark.parametrize("known_from", ["an earlier worker", "a scheduled run"])
async def test_leader_removes_the_stale_notifications_of_a_retired_queue(site: Site, known_from: str) -> None:
    await site.dispatch(5)
    await site.expect(ready=5, held=0, consumers=0)
    await site.client.runs.cancel_many(job="depth:gated")
    if known_from == "a scheduled run":
        await site.client.store._database.write(lambda connection: connection.execute(queues.delete()))
        await site.client.dispatch(quick.options(delay=48 * HOUR))
    await site.serve(1, queue="b", jobs=[elsewhere])
    await site.expect(ready=0, held=0, consumers=0)


@pytest.mark.usefixtures("correct")
@pytest.mark.parametrize("state", ["canceled", "expired"])
async def test_finished_runs_of_a_declared_queue_stop_counting_as_published_jobs(site: Site, state: str) -> None:
    handles = await site.client.dispatch_many([gated.options(expires_in=HOUR).envelope() for _ in range(3)])
    await site.expect(ready=3, held=0, consumers=0)
    if state == "canceled":
        await site.client.runs.cancel_many(job=gated.name)
    else:
        backdate = runs_table.update().values(expires_at=runs_table.c.inserted_at)
        await site.client.store._database.write(lambda connection: connection.execute(backdate))
    await site.serve(1, queue="b", queues={"b": 1, "work": 1})
    for handle in handles:
        assert (await site.client.runs.wait(handle.id, timeout=TIMEOUT_SECONDS)).state == state
    await site.expect(ready=0, held=0, consumers=0)
    assert sum(queue.unrecorded for queue in await site.client.queues.list()) == 0


@pytest.mark.usefixtures("correct")
async def test_removal_of_stale_notifications_keeps_published_jobs(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    checks: list[str] = []
    remove_stale = depth_module.DepthReconciler._remove_stale

    async def record_check(reconciler: depth_module.DepthReconciler, queue: str) -> None:
        await remove_stale(reconciler, queue)
        checks.append(queue)

    monkeypatch.setattr(depth_module.DepthReconciler, "_remove_stale", record_check)
    for depth in (3, 6):
        await site.channel.basic_publish(
            b"{}", routing_key=site.work, properties=Basic.Properties(message_type=quick.name)
        )
        await site.dispatch(2)
        await site.expect(ready=depth, held=0, consumers=0)
    await site.client.runs.cancel_many(job="depth:gated")
    leader = await site.serve(1, queue="b", jobs=[elsewhere])
    await until(lambda: checks.count("work") >= 5)
    await leader.close()
    await site.expect(ready=6, held=0, consumers=0)
    properties = (await site.channel.basic_get(site.work, no_ack=True)).header.properties
    assert properties.message_type == quick.name
    assert (properties.headers or {}).get("x-delivery-count", 0) in (0, 1)


@pytest.mark.long
async def test_killed_worker_is_corrected(site: Site, correct: Correct, tmp_path: Path) -> None:
    await site.serve_backlog(3, concurrency=2)
    servers = {name: site.options[name] for name in ("store", "broker", "namespace")}
    bench = Bench(**servers, directory=tmp_path, stack=site.stack)
    victim = await bench.process(FAULTS_CONCURRENCY="4")
    for _ in range(20):
        await site.client.dispatch(faults_app.work, faults_app.Work(seconds=NEVER))
    await until(lambda: len(bench.effects()) == 4)
    await kill_process(victim)
    await becomes(lambda: site.has_runs(ready=21, running=2))
    await correct()
    await site.expect(ready=21, held=2)


# --- everything together ---------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_depth_tracks_three_workers_with_retries(site: Site, ctl: Ctl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # Use the real timers.
    slots = 10
    for _ in range(3):
        await site.serve(slots)
    await site.expect(ready=0, held=0, consumers=3)
    consumer_counts: set[int] = set()
    is_done = asyncio.Event()

    async def watch_consumers() -> None:
        while not is_done.is_set():
            consumer_counts.add((await site.counts())[1])
            await asyncio.sleep(0.02)

    async def is_close_to_the_backlog() -> bool:
        runs = (await site.client.store.queues.backlog()).queues["work"]
        ready, _ = await site.counts()
        is_quiescent = site.gate.blocked == runs.running == 3 * slots and not runs.retrying
        return is_quiescent and abs(ready - runs.ready) <= max(0.05 * runs.ready, slots)

    async def has_unacknowledged(count: int) -> bool:
        lines = (await ctl("list_queues", "name", "messages_unacknowledged")).splitlines()
        return [site.work, str(count)] in [line.split() for line in lines]

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(watch_consumers())
        await site.client.dispatch_many([slow.envelope(fails=number % 10 == 0) for number in range(1000)])
        await becomes(is_close_to_the_backlog)
        await becomes(lambda: has_unacknowledged(3 * slots))
        for _ in range(7):
            await site.gate.release(150)
            await becomes(is_close_to_the_backlog)
        await site.gate.release(50)
        await becomes(lambda: site.has_runs(ready=0, running=0))
        await site.expect(ready=0, held=0, consumers=3)
        is_done.set()
    assert min(consumer_counts) == 3
    assert (await site.client.runs.counts()).states[aj.RunState.SUCCEEDED] == 1000
