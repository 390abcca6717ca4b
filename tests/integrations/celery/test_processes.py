"""Celery and actorjobs running side by side in separate processes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections import Counter
from pathlib import Path
from uuid import UUID

import pytest
from celery import Celery

import actorjobs as aj
from actorjobs.integrations.celery import forward
from tests.integrations.celery.conftest import Shop
from tests.integrations.celery.jobs import JOBS
from tests.integrations.celery.test_bridge import bridged, wait_for_finished
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

pytestmark = pytest.mark.long

MESSAGES = 500


@pytest.mark.parametrize("is_quorum", [False, True], ids=["classic", "quorum"])
async def test_killed_bridge_neither_loses_nor_duplicates_runs(shop: Shop, sqlite_url: str) -> None:
    await shop.produce(f"for number in range({MESSAGES}): add.delay(number)")
    async with aj.Runtime(jobs=JOBS, store=sqlite_url).client() as runtime:

        async def wait_for_runs(bridge: subprocess.Popen[bytes], count: int) -> None:
            while sum((await runtime.runs.counts()).states.values()) < count:
                assert bridge.poll() is None
                await asyncio.sleep(0.02)

        async def is_empty() -> bool:
            return not await shop.count(shop.queue)

        bridge = shop.start_bridge(sqlite_url, "--prefetch=10")  # Slow enough to interrupt.
        await wait_for_runs(bridge, 1)
        bridge.kill()
        bridge.wait()
        assert await shop.count(shop.queue)
        # A message that already has a run may be redelivered last, and a stopping bridge requeues it.
        for _ in range(3):
            bridge = shop.start_bridge(sqlite_url)
            await wait_for_runs(bridge, MESSAGES)
            await becomes(is_empty)
            bridge.send_signal(signal.SIGTERM)
            assert bridge.wait(TIMEOUT_SECONDS) == 0
            if await is_empty():
                break
        numbers = Counter(run.payload["x"] for run in (await runtime.runs.list(limit=2 * MESSAGES)).runs)
    assert numbers == Counter(range(MESSAGES))
    assert await shop.count(shop.queue) == 0


@pytest.mark.parametrize("is_quorum", [True])
async def test_delayed_messages_arrive_without_any_celery_worker(shop: Shop, sqlite_url: str) -> None:
    shop.shared = ["celery_delayed_delivery", *(f"celery_delayed_{level}" for level in range(28))]
    shop.start_bridge(sqlite_url, "--app", "shop.celery:app")
    async with aj.Runtime(jobs=JOBS, store=sqlite_url) as runtime:
        while await shop.count(f"{shop.queue}.rejected") is None:  # This queue is declared last.
            await asyncio.sleep(0.02)
        sent = await shop.produce("""
            sent["soon"] = add.apply_async((1,), countdown=2)
            time.sleep(0.2)
        """)
        run = (await wait_for_finished(runtime, 1))[sent["soon"]]
    assert run.result == 2
    assert run.meta["celery"]["headers"] == {}
    assert run.attempted_at is not None
    assert run.attempted_at >= run.available_at


async def test_bridge_consumes_from_a_database_broker(shop: Shop, sqlite_url: str, tmp_path: Path) -> None:
    shop.environment["SHOP_BROKER"] = f"sqla+sqlite:///{tmp_path}/broker.db"
    sent = await shop.produce("sent['id'] = add.delay(1, 2)")
    shop.start_bridge(sqlite_url, "--app", "shop.celery:app")
    async with aj.Runtime(jobs=JOBS, store=sqlite_url) as runtime:
        assert (await wait_for_finished(runtime, 1))[sent["id"]].result == 3


async def test_celery_worker_retry_continues_as_a_run(shop: Shop, sqlite_url: str, tmp_path: Path) -> None:
    worker = shop.start_worker()
    sent = await shop.produce(f"sent['id'] = fetch.delay('{tmp_path}/missing')")
    await until(lambda: "fetch again" in shop.log)
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(TIMEOUT_SECONDS) == 0
    async with bridged(shop, sqlite_url) as runtime:

        async def retries() -> list[aj.types.Run]:
            # A stopping Celery worker may fail to acknowledge the original message, which then becomes a run too.
            return [run for run in (await runtime.runs.list()).runs if run.meta["celery"]["retries"]]

        await becomes(retries)
        (run,) = await retries()
    assert (run.meta["celery"]["id"], run.meta["celery"]["retries"]) == (sent["id"], 1)
    assert run.attempted_at is None  # The one-hour countdown is preserved.


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
@pytest.mark.parametrize("worker", ["celery", "actorjobs"])
async def test_tasks_behave_the_same_in_both_workers(shop: Shop, worker: str, sqlite_url: str) -> None:
    if worker == "celery":
        shop.start_worker()
    else:
        shop.start_migrated(sqlite_url)
    await shop.produce("""
        from decimal import Decimal
        from uuid import UUID
        from shop.habits import *
        chain(weigh.s(4), label.s())()
        chain(inspect.s("empty"), label.s())()
        chain(inspect.s("full"), label.s())()
        for task, argument in ((call, 7), (knock, "door"), (deliver, ["a", "b", "c"]), (sweep, "yard"), (store, "d")):
            task.delay(argument)
        chain(reroute.s("e"), label.s())()
        sign.delay("bill")
        app.send_task("shop.habits.old_label", ("f",))
        wait.delay()
        ring.delay()
        times = {"eta": "2020-01-01T00:00:00Z", "expires": 3600}
        describe.apply_async((1,), {"b": 2}, **times, priority=3, shadow="other", headers={"who": "ann"})
        count.delay(UUID(int=7))
        count.delay(number=Decimal("1.5"))
        log_line(f"lost: {type(vanish.delay().get(propagate=False)).__name__}")
        wake.delay()
        relay.delay(1, 2, args=[3], kwargs={"four": 4})
        unlock.delay("shed")
        complain.delay(7, "late", "none")
        chord([twice.s(number) for number in (3, 1, 2)])(label.s())
        chain(weigh.s("g"), group(label.s(), twice.s()), label.s())()
        chain(weigh.s("h"), label.s().set(countdown=0.1))()
        chain(weigh.map(["i", "j"]), label.s())()
    """)
    expected = [
        *("delivered a with the small van", "delivered b with the big van", "delivered c with the big van"),
        *("label 'e!e!'", "label 'f'", "label 'gg'", "label 'hh'", "label 8", "label [6, 2, 4]"),
        *("label ['ii', 'jj']", "label [None, 'gggg']", "label {'parcel': 'full', 'rest': 1}"),
        *("left a note at door", "no room for d", "no response at 7", "signed by ann", "success bill", "swept yard"),
        *("waited too long", "lost: WorkerLostError", "count Decimal('1.5') [] {'number': Decimal('1.5')}"),
        *("woken", "complaint of 7"),
        *("relay 1 (2,) {'args': [3], 'kwargs': {'four': 4}}", "unlock shed with key"),
        *("ring 0 eager=False", "ring 1 eager=False"),
        "request 2020-01-01T00:00:00Z expires (1,) {'b': 2} other",
        *("route True 3, for ann", "its own parent: True, True"),
        f"count {UUID(int=7)!r} [{UUID(int=7)!r}] {{}}",
    ]
    # Celery's worker behaves the same, but may lose one of these results on a busy machine.
    if worker == "actorjobs":
        await shop.produce("""
            from shop.habits import *
            for task in (leave, spoil):
                log_line(type(task.delay().get(propagate=False)).__name__)
        """)
        expected += ["WorkerLostError", "spoil", "TaskRevokedError"]
    await until(lambda: not set(expected) - set(shop.log))
    # One schedule fires every 30 seconds, and a slow test takes longer than that.
    assert sorted(line for line in shop.log if not line.startswith("send ")) == sorted(expected)


async def test_untyped_call_keeps_its_queue_and_arguments(shop: Shop, sqlite_url: str, tmp_path: Path) -> None:
    migration = shop.start("actorjobs", "migrate", "celery", "shop", f"--to={tmp_path}/moved.py")
    await shop.produce(f"add.apply_async(('1', '2'), queue='{shop.queue}.emails')")
    assert migration.wait(TIMEOUT_SECONDS) == 0
    assert "The generated code failed" not in (tmp_path / "moved.py").read_text(encoding="utf-8")
    shop.environment["PYTHONPATH"] += f"{os.pathsep}{tmp_path}"
    shop.environment["ACTORJOBS_STORE_URL"] = sqlite_url
    shop.start("actorjobs", "worker", "moved:runtime", "-Q", f"{shop.queue}.emails")
    shop.start("actorjobs", "bridge", "celery", "moved:runtime", "-Q", f"{shop.queue}.emails", "--url", shop.url)
    async with aj.Runtime(store=sqlite_url).client() as runtime:

        async def succeeded_runs() -> list[aj.types.Run]:
            return [*(await runtime.runs.list(job="shop.tasks.add", state="succeeded")).runs]

        await becomes(succeeded_runs)
        assert [(run.queue, run.result) for run in await succeeded_runs()] == [(f"{shop.queue}.emails", "12")]


async def test_thread_pool_has_no_time_limits(shop: Shop, sqlite_url: str) -> None:
    shop.environment["SHOP_SETTINGS"] = '{"worker_pool": "threads"}'
    shop.start_migrated(sqlite_url)
    await shop.produce("from shop.habits import dawdle; dawdle.delay(0.2)")
    await until(lambda: shop.log)
    async with aj.Runtime(store=sqlite_url).client() as runtime:
        [run] = await runtime.runs.list(job="shop.habits.dawdle")
        run = await runtime.runs.wait(run.id, TIMEOUT_SECONDS)
    assert (run.state, run.timeout) == (aj.RunState.SUCCEEDED, None)


async def test_run_is_forwarded_to_a_celery_worker(shop: Shop, sqlite_url: str) -> None:
    celery_app = Celery("producer", broker=shop.url)
    celery_app.conf.task_default_queue = shop.queue

    @aj.job("shop:add")
    async def add(x: int, y: int) -> None:
        await forward(celery_app, "shop.tasks.add", x, y=y)

    shop.start_worker()
    async with aj.Runtime(jobs=[add], store=sqlite_url):
        await (await add.dispatch(1, 2)).result(timeout=60)
    await until(lambda: shop.log == ["add 1 2"])
