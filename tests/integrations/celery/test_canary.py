"""`actorjobs try celery` runs one task alongside Celery's workers and can stop any time."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from actorjobs.integrations.celery._canary_state import PREFIX, STORE, create_canary_directory, find_interrupted_tasks
from tests.integrations.celery.conftest import Shop, kill_all
from tests.support.processes import children_of, is_alive
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

pytestmark = pytest.mark.long

COUNT = 100
HOLD = ("actorjobs", "try", "celery", "shop", "--task=shop.habits.hold", "--port=0")
SEND_TWO = "from shop.habits import hold; sent = {number: hold.delay(number) for number in (1, 2)}"


async def wait_for_messages(shop: Shop, count: int) -> None:
    async def has_count() -> bool:
        return (await shop.count(shop.queue) or 0) == count  # Redis deletes empty queues.

    await becomes(has_count)


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
async def test_stopping_neither_loses_nor_duplicates_tasks(
    shop: Shop, broker: str, tmp_path: Path, stop: signal.Signals
) -> None:
    shop.set_visibility(3600)
    await shop.produce(f"""
        for number in range({COUNT}): chain(add.s(number), greet.s())()
    """)
    output = tmp_path / "output"
    with output.open("wb") as file:
        canary = shop.start("actorjobs", "try", "celery", "shop", "--task=shop.tasks.add", "--port=0", stdout=file)
    await until(lambda: shop.log)
    assert not [line for line in shop.log if line.startswith("greet")]
    [child] = children_of(canary.pid)
    canary.send_signal(stop)
    assert canary.wait(TIMEOUT_SECONDS) == (0 if stop is signal.SIGTERM else -stop)
    await until(lambda: not is_alive(child))
    worker = shop.start_worker()
    expected = [f"add {number} 1" for number in range(COUNT)] + [f"greet {number + 1}" for number in range(COUNT)]
    await until(lambda: {*expected} <= {*shop.log})
    await wait_for_messages(shop, 0)
    worker.terminate()
    worker.wait(TIMEOUT_SECONDS)
    assert sorted(shop.log) == sorted(expected)
    assert ("shop.tasks.add: " in output.read_text(encoding="utf-8")) == (stop is signal.SIGTERM)
    assert not [name for name in os.listdir(tmp_path) if name.startswith(PREFIX)]


@pytest.mark.parametrize(
    ("broker", "pool", "stops"),
    [
        ("rabbitmq", "prefork", [signal.SIGKILL]),
        ("valkey", "threads", [signal.SIGHUP]),
        ("valkey", "prefork", [signal.SIGINT, signal.SIGTERM]),
    ],
)
async def test_running_task_outlives_the_command_without_blocking_others(
    shop: Shop, broker: str, pool: str, stops: list[signal.Signals]
) -> None:
    shop.environment["SHOP_SETTINGS"] = json.dumps({"worker_concurrency": 1, "worker_pool": pool})
    await shop.produce(SEND_TWO)
    canary = shop.start(*HOLD, stdout=subprocess.PIPE)
    await until(lambda: shop.log)
    [child] = children_of(canary.pid)
    for stop in stops:
        canary.send_signal(stop)
    canary.communicate(timeout=TIMEOUT_SECONDS)  # The task's stdout has no reader from here on.
    await shop.produce("for number in range(3): add.delay(number)")
    await wait_for_messages(shop, 4)
    assert is_alive(child)
    shop.allow("go")
    await until(lambda: not is_alive(child))
    assert shop.log in (["hold 1", "held 1"], ["hold 2", "held 2"])
    await wait_for_messages(shop, 4)


async def test_sigterm_to_all_processes_interrupts_no_task(shop: Shop) -> None:
    await shop.produce("from shop.habits import hold; hold.delay(1)")
    canary = shop.start(*HOLD)
    await until(lambda: shop.log)
    [child] = children_of(canary.pid)
    servers = children_of(child)
    forks = [pid for server in servers for pid in children_of(server)]
    for pid in (*forks, *servers, child, canary.pid):
        os.kill(pid, signal.SIGTERM)
    shop.allow("go")
    assert canary.wait(TIMEOUT_SECONDS) == 0
    assert shop.log == ["hold 1", "held 1"]


async def test_worker_init_handler_requires_force(shop: Shop) -> None:
    await shop.produce("from shop.habits import hold; hold.delay(1)")
    canary = shop.start(*HOLD, stderr=subprocess.PIPE, SHOP_INIT="yes")
    stderr = canary.communicate(timeout=TIMEOUT_SECONDS)[1].decode()
    assert (canary.returncode, shop.log) == (2, [])
    assert re.search(r"does not call the worker startup handlers at \S*shop/habits.py:\d+, .*--force", stderr)
    shop.start(*HOLD, "--force", SHOP_INIT="yes")
    await until(lambda: shop.log)


@pytest.mark.parametrize("end", ["stopped", "killed", "dies"])
async def test_message_is_not_acknowledged_while_a_child_process_starts(shop: Shop, tmp_path: Path, end: str) -> None:
    await shop.produce(SEND_TWO)
    canary = shop.start(*HOLD, SHOP_CHILD=end)
    # With two messages, a third start means that one message was requeued.
    await until(lambda: len(shop.log) > (2 if end == "dies" else 0))
    if end == "killed":
        kill_all(canary)
    else:
        canary.terminate()
        assert canary.wait(TIMEOUT_SECONDS) == 0
    await wait_for_messages(shop, 2)
    assert {*shop.log} == {"a child starts"}
    assert await asyncio.to_thread(report_interrupted_tasks, tmp_path) == ""


async def test_task_does_not_start_after_the_broker_requeues_its_message(shop: Shop, tmp_path: Path) -> None:
    await shop.produce("from shop.habits import hold; hold.delay(1)")
    output = tmp_path / "output"
    async with Proxy(shop.url) as proxy:
        with output.open("wb") as file:
            canary = shop.start(*HOLD, stderr=file, SHOP_CHILD="waits", SHOP_BROKER=proxy.url)
        await until(lambda: shop.log)
        proxy.refuse()
        proxy.reset()
        await until(lambda: "Celery broker is unavailable" in output.read_text(encoding="utf-8"))
        shop.allow("start")
        await until(lambda: "that delivered the message was lost" in output.read_text(encoding="utf-8"))
        canary.terminate()
        assert canary.wait(TIMEOUT_SECONDS) == 0
    await wait_for_messages(shop, 1)
    assert shop.log == ["a child starts"]


def report_interrupted_tasks(directory: Path) -> str:
    """Return the warnings that the next canary would print."""
    code = (
        f"import asyncio, {find_interrupted_tasks.__module__} as state; "
        "print(*asyncio.run(state.find_interrupted_tasks()), end='')"
    )
    return subprocess.check_output([sys.executable, "-c", code], env=os.environ | {"TMPDIR": str(directory)}, text=True)


async def test_task_killed_with_all_processes_is_reported_and_not_repeated(shop: Shop, tmp_path: Path) -> None:
    shop.environment["SHOP_SETTINGS"] = '{"worker_concurrency": 1, "worker_pool": "threads"}'
    sent = await shop.produce(SEND_TWO)
    canary = shop.start(*HOLD)
    await until(lambda: shop.log)
    kill_all(canary)
    while not (waiting := await shop.count(shop.queue)):  # Wait for RabbitMQ to requeue the message.
        await asyncio.sleep(0.02)
    assert (len(shop.log), waiting) == (1, 1)
    task_id = sent[shop.log[0].removeprefix("hold ")]
    output = tmp_path / "output"
    with output.open("wb") as file:
        shop.start(*HOLD, stderr=file)
    await until(lambda: len(shop.log) == 2 and "Delete" in output.read_text(encoding="utf-8"))
    [warning] = [line for line in output.read_text(encoding="utf-8").splitlines() if "canary interrupted" in line]
    assert f"shop.habits.hold[{task_id}]" in warning
    assert "might not run again" in warning


async def test_cleanup_keeps_active_directories_and_removes_abandoned_ones(
    sqlite_template: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with create_canary_directory() as active:
        shutil.copy(sqlite_template, active / STORE)
        shutil.copytree(active, f"{active}-killed")
        assert await find_interrupted_tasks() == []
        assert os.listdir(tmp_path) == [active.name]


async def test_unsupported_messages_are_left_to_celery_workers(shop: Shop, tmp_path: Path) -> None:
    await shop.produce("""
        app.send_task("shop.tasks.add", (1, 2, 3))
        app.backend.mark_as_revoked(add.delay(5).id)  # A worker does this after revoke().
        add.delay("1", "2")
    """)
    shop.environment["SHOP_SETTINGS"] = '{"worker_concurrency": 3}'
    unreachable = "amqp://127.0.0.1:1"  # The canary must ignore ACTORJOBS_BROKER_URL.
    canary = shop.start(
        "actorjobs", "try", "celery", "shop", "--task=shop.tasks.add", "--port=0", ACTORJOBS_BROKER_URL=unreachable
    )
    await until(lambda: shop.log)
    canary.terminate()
    assert canary.wait(TIMEOUT_SECONDS) == 0
    await wait_for_messages(shop, 2)
    assert shop.log == ["add 1 2"]
    assert await shop.count(f"{shop.queue}.rejected") is None


@pytest.mark.parametrize(
    ("is_quorum", "task", "message"),
    [
        (True, "add", "cannot use quorum queues"),
        (False, "none", "shop.tasks.add"),
        (False, "report_error", "errback"),
    ],
)
async def test_unsupported_task_is_rejected_with_a_reason(shop: Shop, tmp_path: Path, task: str, message: str) -> None:
    output = tmp_path / "output"
    with output.open("wb") as file:
        canary = shop.start("actorjobs", "try", "celery", "shop", f"--task=shop.tasks.{task}", stderr=file)
    assert canary.wait(TIMEOUT_SECONDS) == 2
    assert message in output.read_text(encoding="utf-8")


async def test_retry_is_sent_to_celery_workers(shop: Shop) -> None:
    await shop.produce("from shop.habits import ring; ring.delay(1)")
    canary = shop.start("actorjobs", "try", "celery", "shop", "--task=shop.habits.ring", "--port=0")
    await until(lambda: shop.log)
    canary.terminate()
    assert canary.wait(TIMEOUT_SECONDS) == 0
    shop.start_worker()
    await until(lambda: len(shop.log) > 1)
    assert shop.log == ["ring 0 eager=False", "ring 1 eager=False"]
