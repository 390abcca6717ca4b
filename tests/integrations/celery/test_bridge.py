"""Converting the messages of a real Celery producer into runs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Queue

import actorjobs as aj
from actorjobs.integrations.celery import CeleryBridge, call_errback, requeue_rejected
from actorjobs.integrations.celery._transport.consumer import BridgeConsumer
from tests.integrations.celery.conftest import Shop
from tests.integrations.celery.jobs import JOBS, Missing
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

UUID_TEXT = "7d6b9a8e-3c2b-4e0e-9b0a-6f7a0f6b7c11"
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


@asynccontextmanager
async def bridged(shop: Shop, store: str, *, jobs: Sequence[Any] = JOBS) -> AsyncGenerator[aj.Runtime]:
    runtime = aj.Runtime(jobs=jobs, store=store)
    queues = [shop.queue, f"{shop.queue}.emails"]
    async with runtime, CeleryBridge(runtime, queues=queues, url=shop.url):
        yield runtime


async def wait_for_finished(runtime: aj.Runtime, count: int) -> dict[str, aj.types.Run]:
    """Wait for `count` runs to finish, then return all runs by Celery task ID."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            runs = (await runtime.runs.list()).runs
            if sum(run.finished_at is not None for run in runs) >= count:
                return {run.meta["celery"]["id"] or run.job: run for run in runs}
            await asyncio.sleep(0.05)


async def test_task_goes_to_the_subscriber_on_its_queue(shop: Shop, sqlite_url: str) -> None:
    async def handle() -> None: ...

    queues = {"first": shop.queue, "second": f"{shop.queue}.emails"}
    jobs = [aj.job(name, queue=queue, routing_keys=["Shop.Ping"])(handle) for name, queue in queues.items()]
    sent = await shop.produce(f"""
        for name, queue in {queues}.items():
            sent[name] = app.send_task("Shop.Ping", queue=queue)
    """)
    async with bridged(shop, sqlite_url, jobs=jobs) as runtime:
        runs = await wait_for_finished(runtime, 2)
    assert {run.job: task_id for task_id, run in runs.items()} == sent


async def test_pattern_never_matches_a_task(shop: Shop, sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async def handle() -> None: ...

    await shop.produce("""
        app.send_task("shop.ping")
        app.send_task("shop.*")
    """)
    async with bridged(shop, sqlite_url, jobs=[aj.job("all", queue=shop.queue, routing_keys=["shop.*"])(handle)]):
        await until(lambda: caplog.text.count("No job is registered for Celery task") == 2)


async def test_arguments_become_the_payload(shop: Shop, sqlite_url: str) -> None:
    sent = await shop.produce(f"""
        from datetime import UTC, datetime
        sent["positional"] = add.delay(2, 3)
        sent["defaults"] = add.delay(2)
        sent["typed"] = charge.delay(UUID("{UUID_TEXT}"), due=datetime(2026, 12, 24, tzinfo=UTC))
        sent["model"] = ship.delay(Order(number=7, total="1.50"))
        sent["fields"] = app.send_task("shop.tasks.ship", kwargs=dict(number=8, total="2"))
        sent["uppercase"] = send_all.delay(["a", "b"])
        sent["compressed"] = add.apply_async((20, 3), compression="gzip")
    """)
    async with bridged(shop, sqlite_url) as runtime:
        runs = await wait_for_finished(runtime, 7)
    assert {name: runs[sent[name]].result for name in sent} == {
        "positional": 5,
        "defaults": 3,
        "typed": "UUID 2026-12-24 00:00:00+00:00",
        "model": "7 Decimal('1.50')",
        "fields": "8 Decimal('2')",
        "uppercase": ["a", "b"],
        "compressed": 23,
    }
    assert runs[sent["typed"]].job == "orders:charge"


async def test_delay_of_the_job_does_not_postpone_an_expiry(shop: Shop, sqlite_url: str) -> None:
    @aj.job("shop:ping", delay=7200, routing_keys=["Shop.Ping"])
    async def ping() -> None: ...

    sent = await shop.produce('sent["ping"] = app.send_task("Shop.Ping", expires=3600)')
    async with bridged(shop, sqlite_url, jobs=[ping]) as runtime:
        runs = await wait_for_finished(runtime, 1)
    assert runs[sent["ping"]].state == "succeeded"


async def test_expires_is_an_absolute_time(shop: Shop, sqlite_url: str) -> None:
    sent = await shop.produce("""
        sent["later"] = add.apply_async((1,), countdown=3600, expires=3 * 3600)
        sent["never"] = add.apply_async((1,), countdown=3600, expires=1800)
    """)
    async with bridged(shop, sqlite_url) as runtime:
        runs = await wait_for_finished(runtime, 1)
        await becomes(lambda: runtime.runs.list(state="scheduled"))
        [later] = await runtime.runs.list(state="scheduled")
    assert runs[sent["never"]].state == "expired"
    assert round((later.expires_at - later.available_at) / timedelta(hours=1)) == 2


async def test_options_and_headers_are_preserved(shop: Shop, sqlite_url: str) -> None:
    sent = await shop.produce(f"""
        headers = {{"customer": 42, "traceparent": "00-{TRACE}-00f067aa0ba902b7-01"}}
        sent["plain"] = add.delay(1)
        sent["rich"] = add.apply_async((1,), countdown=1, expires=9999, priority=7, soft_time_limit=30, headers=headers)
        sent["old"] = add.apply_async((1,), expires=-5)
        time.sleep(0.1)
    """)
    async with bridged(shop, sqlite_url) as runtime:
        runs = await wait_for_finished(runtime, 2)
    plain = runs[sent["plain"]]
    rich = runs[sent["rich"]]
    assert (plain.priority, plain.timeout, plain.expires_at) == (3, None, None)
    assert (rich.priority, rich.timeout, rich.trace_id) == (7, 30, TRACE)
    assert rich.attempted_at is not None
    assert rich.expires_at is not None
    assert timedelta(hours=2) < rich.expires_at - rich.available_at < timedelta(hours=3)
    assert rich.attempted_at >= rich.available_at
    assert rich.meta["celery"]["headers"] == {"customer": 42}
    assert {"retries": 0, "root_id": sent["rich"], "parent_id": None}.items() <= rich.meta["celery"].items()


async def test_chains_and_links_become_dependent_runs(shop: Shop, sqlite_url: str) -> None:
    await shop.produce("""
        chain(add.s(1, 2), add.s(10), report.s(pages=7)).apply_async()
        folders = app.tasks["shop.emails.list"]
        folders.apply_async(("a",), link=[report.s(), report.si("immutable")])
        folders.apply_async((), link=send_all.s())
    """)
    async with bridged(shop, sqlite_url) as runtime:
        await wait_for_finished(runtime, 8)
        runs = (await runtime.runs.list()).runs
    results = sorted(repr(run.result) for run in runs if run.job not in ("shop.tasks.add", "shop.emails.list"))
    # As in Celery, a dict or None is passed as a single argument.
    assert results == ["None", "['immutable', 3]", "[13, 7]", "[{'inbox': 3}, 3]"]


async def test_errbacks_start_when_the_run_is_dead_lettered(shop: Shop, sqlite_url: str) -> None:
    sent = await shop.produce("""
        sent["fails"] = fetch.apply_async(("x",), link_error=[report.s(), report.si("immutable")])
        sent["works"] = add.apply_async((1,), link_error=send_all.s())
    """)
    async with bridged(shop, sqlite_url) as runtime:
        await wait_for_finished(runtime, 4)
        runs = (await runtime.runs.list()).runs
    assert sorted((run.job, str(run.state), str(run.result)) for run in runs) == [
        ("shop.tasks.add", "succeeded", "2"),
        ("shop.tasks.fetch", "dead_lettered", "None"),
        ("shop.tasks.report", "succeeded", f"['{sent['fails']}', 3]"),
        ("shop.tasks.report", "succeeded", "['immutable', 3]"),
    ]


async def test_errback_receives_the_request_error_and_traceback(
    shop: Shop, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    sent = await shop.produce("""
        sent["fails"] = fetch.apply_async(("x",), link_error=report_error.s(severity="low"))
        sent["succeeds"] = add.apply_async((1,), link_error=[total.s(), charge.s("never")])
    """)
    celery_app = Celery()
    received: list[Any] = []

    @celery_app.task(name="shop.tasks.report_error")
    def report_error(request: Any, exc: Exception, traceback: str, severity: str) -> None:
        received.extend((request.id, request.args, exc, traceback.splitlines()[0], severity))

    @aj.job("shop.tasks.report_error")
    async def on_error(ctx: aj.JobContext, request: dict[str, Any], severity: str) -> None:
        await call_errback(report_error, ctx, request, severity)

    async with bridged(shop, sqlite_url, jobs=[*JOBS, on_error]) as runtime:
        runs = await wait_for_finished(runtime, 3)
    assert runs[sent["succeeds"]].result == 2
    assert [received[0], received[1], received[3], received[4]] == [
        sent["fails"],
        ["x"],
        "Traceback (most recent call last):",
        "low",
    ]
    assert type(received[2]) is Missing
    assert str(received[2]) == "x"
    # These errbacks cannot start. The first has no job, and the second has invalid arguments.
    for name in ("shop.tasks.total", "shop.tasks.charge"):
        assert f"({sent['succeeds']}) will run without its errback {name}: " in caplog.text


async def test_rejects_values_that_would_become_strings(
    shop: Shop, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.produce("""
        from datetime import UTC, datetime
        report.delay(Decimal("10.50"))
        report.delay({"days": [datetime.now(UTC)]}, pages=1)
        fetch.apply_async(("x",), link=report.si(UUID(int=7)))
        chain(add.s(1), send_all.s(Decimal(1))).apply_async()
        add.apply_async((1,), headers={"compression": "application/x-not-installed"})  # kombu cannot decode this.
    """)
    async with bridged(shop, sqlite_url) as runtime:
        await until(lambda: caplog.text.count("Moved a rejected message to queue") == 5)
        assert not (await runtime.runs.list()).runs
    for message in (
        "payload.form contains a value of type Decimal, which would become a string. Annotate parameter 'form' of job "
        "shop.tasks.report with a type such as Decimal or list[Decimal].",
        "payload.form contains a value of type datetime",
        "payload.form contains a value of type UUID",
        "payload.ctx_text",
    ):
        assert message in caplog.text


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
@pytest.mark.parametrize("is_redelivered", [True, False])
async def test_reused_task_id_is_distinguished_from_a_redelivery(
    shop: Shop, sqlite_url: str, broker: str, is_redelivered: bool
) -> None:
    await shop.produce(f"""
        for _ in range(3):
            add.apply_async((1,), task_id="{UUID_TEXT}", link=report.s(), link_error=send_all.s())
            fetch.apply_async(("x",), task_id="another", link_error=report.s())
        add.apply_async((2,), task_id="{UUID_TEXT}")
    """)
    while (await shop.count(shop.queue) or 0) < 7:
        await asyncio.sleep(0.02)
    if is_redelivered:
        with Connection(shop.url) as connection:
            queue: Any = Queue(shop.queue, channel=connection.default_channel, no_declare=True)
            for message in [queue.get() for _ in range(7)]:
                message.requeue()
    # On RabbitMQ, identical redelivered messages cannot be distinguished.
    times = 1 if is_redelivered and broker == "rabbitmq" else 3
    async with bridged(shop, sqlite_url) as runtime:
        await wait_for_finished(runtime, 4 * times + 1)
    async with aj.Runtime(jobs=JOBS, store=sqlite_url).client() as runtime:
        jobs = Counter(run.job for run in (await runtime.runs.list()).runs)
    assert jobs == {"shop.tasks.add": times + 1, "shop.tasks.fetch": times, "shop.tasks.report": 2 * times}


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
async def test_lost_connection_neither_loses_nor_duplicates_runs(shop: Shop, broker: str, sqlite_url: str) -> None:
    await shop.produce("for number in range(400): add.delay(number)")
    async with aj.Runtime(jobs=JOBS, store=sqlite_url).client() as runtime, Proxy(shop.url) as proxy:

        async def wait_for_runs(count: int) -> None:
            while sum((await runtime.runs.counts()).states.values()) < count:
                await asyncio.sleep(0.01)

        bridge = CeleryBridge(runtime, queues=[shop.queue], url=proxy.url, prefetch=10)
        async with bridge:
            for count in (1, 200):
                await wait_for_runs(count)
                proxy.reset()
            await wait_for_runs(400)
        runs = (await runtime.runs.list(limit=1000)).runs
    assert sorted(run.payload["x"] for run in runs) == list(range(400))
    assert await shop.count(shop.queue) == (0 if broker == "rabbitmq" else None)  # Redis has no empty lists


@pytest.mark.parametrize("broker", ["valkey"])
async def test_redis_redelivers_immediately_after_a_lost_connection(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    await shop.produce("add.delay(1)")
    received: list[Any] = []

    async def take(message: Any) -> None:
        received.append(message.headers["id"])
        await until(lambda: len(received) > 1)

    async with Proxy(shop.url) as proxy:
        consumer = BridgeConsumer(Connection(proxy.url), queues=[shop.queue], take=take, prefetch=10)
        await consumer.open()
        await until(lambda: received)
        proxy.refuse()  # This also keeps kombu from requeuing the message when it closes the connection.
        proxy.reset()
        await until(lambda: "Celery broker is unavailable" in caplog.text)
        proxy.heal()
        await until(lambda: len(received) > 1)
        await consumer.close()
    assert received == [received[0]] * 2


@aj.job("shop.tasks.total")
async def total() -> str:
    return "registered"


async def test_rejected_messages_are_kept_until_requeued(
    shop: Shop, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    sent = await shop.produce("""
        app.tasks["shop.tasks.total"].apply_async(expires=3600)
        sent["invalid"] = app.send_task("shop.tasks.add", ("no number",))
        add.apply_async((1,), serializer="pickle")
        app.conf.result_backend = "cache+memory://"
        sent["chord"] = add.apply_async((1,), chord=report.s())
        chain(add.s(1), add.s(2).set(countdown=3)).apply_async()
        add.starmap([(1, 2), (3, 4)]).apply_async()
        add.apply_async((1,), link=[add.s(1)] * 1000)
    """)
    async with bridged(shop, sqlite_url) as runtime:
        await until(lambda: caplog.text.count("Moved a rejected message to queue") == 7)
        assert not (await runtime.runs.list()).runs
    assert await shop.count(f"{shop.queue}.rejected") == 7
    assert await shop.count(shop.queue) == 0
    for message in (
        "No job is registered for Celery task 'shop.tasks.total'. Add it to a job's routing_keys.",
        f"Celery task shop.tasks.add (ID {sent['invalid']}): payload.x: Input should be a valid integer",
        "untrusted content of type pickle",
        "shop.tasks.add is followed by a chord, a group or a delayed task, which requires Celery. Use call_task()",
        "The message exceeds the limit of 1000 runs",
        "celery.starmap is a built-in task that only Celery's workers can run",
    ):
        assert message in caplog.text
    caplog.clear()
    assert await requeue_rejected([shop.queue], url=shop.url) == {shop.queue: 7}
    async with bridged(shop, sqlite_url, jobs=[*JOBS, total]) as runtime:
        [run] = (await wait_for_finished(runtime, 1)).values()
        await until(lambda: caplog.text.count("Moved a rejected message to queue") == 6)
    assert run.result == "registered"
    assert run.expires_at is not None
    assert await shop.count(f"{shop.queue}.rejected") == 6


async def test_zero_and_very_long_limits_are_accepted(shop: Shop, sqlite_url: str) -> None:
    sent = await shop.produce("""
        sent["zero"] = add.apply_async((1,), time_limit=0, soft_time_limit=0)
        sent["long"] = add.apply_async((1,), time_limit=10**9, soft_time_limit=10**9, expires=10**8)
        sent["eta"] = add.apply_async((1,), countdown=0.01, expires=10**8)
        sent["chain"] = chain(add.s(1), add.s(1).set(time_limit=0, expires=10**9)).apply_async()
    """)
    async with bridged(shop, sqlite_url) as runtime:
        runs = await wait_for_finished(runtime, 5)
    assert {name: runs[sent[name]].result for name in sent} == {"zero": 2, "long": 2, "eta": 2, "chain": 3}
    assert runs[sent["zero"]].timeout is None
    assert runs[sent["eta"]].expires_at is None


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
@pytest.mark.parametrize("accept", [["json"], ["msgpack", "pickle"], ["application/x-msgpack"]])
async def test_msgpack_follows_accept_content(shop: Shop, sqlite_url: str, accept: list[str]) -> None:
    await shop.produce("""
        for serializer in ("msgpack", "pickle", "json"):
            add.apply_async((2, 3), serializer=serializer, task_id=serializer)
    """)
    expected = {"json": 5} if accept == ["json"] else {"json": 5, "msgpack": 5}
    runtime = aj.Runtime(jobs=JOBS, store=sqlite_url)
    with Celery(broker=shop.url, set_as_current=False) as app:
        app.conf.accept_content = accept
        # With a prefetch of 1 the messages are handled in order, so the JSON run is created last.
        async with runtime, CeleryBridge(runtime, queues=[shop.queue], app=app, prefetch=1):
            runs = await wait_for_finished(runtime, len(expected))
    assert {name: run.result for name, run in runs.items()} == expected
