"""`actorjobs try celery` performs one task beside Celery's workers, and goes back at any moment."""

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


async def has_waiting(shop: Shop, count: int) -> None:
    async def is_so() -> bool:
        return (await shop.count(shop.queue) or 0) == count  # on Redis, an empty queue does not exist

    await becomes(is_so)


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
async def test_nothing_is_lost_or_doubled_when_it_ends(
    shop: Shop, broker: str, tmp_path: Path, stop: signal.Signals
) -> None:
    shop.set_visibility(3600)
    await shop.produce(f"""
        for number in range({COUNT}): chain(add.s(number), greet.s())()
    """)
    output = tmp_path / "output"
    with output.open("wb") as file:
        trial = shop.start("actorjobs", "try", "celery", "shop", "--task=shop.tasks.add", "--port=0", stdout=file)
    await until(lambda: shop.log)
    assert not [line for line in shop.log if line.startswith("greet")]
    [second] = children_of(trial.pid)
    trial.send_signal(stop)
    assert trial.wait(TIMEOUT_SECONDS) == (0 if stop is signal.SIGTERM else -stop)
    await until(lambda: not is_alive(second))
    worker = shop.start_worker()
    expected = [f"add {number} 1" for number in range(COUNT)] + [f"greet {number + 1}" for number in range(COUNT)]
    await until(lambda: {*expected} <= {*shop.log})
    await has_waiting(shop, 0)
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
async def test_a_task_that_has_begun_outlives_the_command_and_holds_up_no_others(
    shop: Shop, broker: str, pool: str, stops: list[signal.Signals]
) -> None:
    shop.environment["SHOP_SETTINGS"] = json.dumps({"worker_concurrency": 1, "worker_pool": pool})
    await shop.produce(SEND_TWO)
    trial = shop.start(*HOLD, stdout=subprocess.PIPE)
    await until(lambda: shop.log)
    [second] = children_of(trial.pid)
    for stop in stops:
        trial.send_signal(stop)
    trial.communicate(timeout=TIMEOUT_SECONDS)  # nobody reads what the task prints from now on
    await shop.produce("for number in range(3): add.delay(number)")
    await has_waiting(shop, 4)
    assert is_alive(second)
    shop.allow("go")
    await until(lambda: not is_alive(second))
    assert shop.log in (["hold 1", "held 1"], ["hold 2", "held 2"])
    await has_waiting(shop, 4)


async def test_a_sigterm_to_all_of_its_processes_cuts_off_nothing(shop: Shop) -> None:
    await shop.produce("from shop.habits import hold; hold.delay(1)")
    trial = shop.start(*HOLD)
    await until(lambda: shop.log)
    [second] = children_of(trial.pid)
    for pid in (*children_of(second), second, trial.pid):
        os.kill(pid, signal.SIGTERM)
    shop.allow("go")
    assert trial.wait(TIMEOUT_SECONDS) == 0
    assert shop.log == ["hold 1", "held 1"]


async def test_an_application_that_prepares_its_workers_needs_force(shop: Shop) -> None:
    await shop.produce("from shop.habits import hold; hold.delay(1)")
    trial = shop.start(*HOLD, stderr=subprocess.PIPE, SHOP_INIT="yes")
    said = trial.communicate(timeout=TIMEOUT_SECONDS)[1].decode()
    assert (trial.returncode, shop.log) == (2, [])
    assert re.search(r"shop/habits.py:\d+ are not called here.*--force", said)
    shop.start(*HOLD, "--force", SHOP_INIT="yes")
    await until(lambda: shop.log)


@pytest.mark.parametrize("end", ["stopped", "killed", "dies"])
async def test_a_message_is_not_acknowledged_while_a_child_process_starts(shop: Shop, tmp_path: Path, end: str) -> None:
    await shop.produce(SEND_TWO)
    trial = shop.start(*HOLD, SHOP_CHILD=end)
    await until(lambda: len(shop.log) > (2 if end == "dies" else 0))  # three starts for two messages: one has returned
    if end == "killed":
        kill_all(trial)
    else:
        trial.terminate()
        assert trial.wait(TIMEOUT_SECONDS) == 0
    await has_waiting(shop, 2)
    assert {*shop.log} == {"a child starts"}
    assert await asyncio.to_thread(cut_off_in, tmp_path) == ""


async def test_a_task_does_not_begin_if_the_broker_has_taken_its_message_back(shop: Shop, tmp_path: Path) -> None:
    await shop.produce("from shop.habits import hold; hold.delay(1)")
    output = tmp_path / "output"
    async with Proxy(shop.url) as proxy:
        with output.open("wb") as file:
            trial = shop.start(*HOLD, stderr=file, SHOP_CHILD="waits", SHOP_BROKER=proxy.url)
        await until(lambda: shop.log)
        proxy.refuse()
        proxy.reset()
        await until(lambda: "does not answer" in output.read_text(encoding="utf-8"))
        shop.allow("start")
        await until(lambda: "on which its message came was lost" in output.read_text(encoding="utf-8"))
        trial.terminate()
        assert trial.wait(TIMEOUT_SECONDS) == 0
    await has_waiting(shop, 1)
    assert shop.log == ["a child starts"]


def cut_off_in(folder: Path) -> str:
    """What the next trial would say."""
    code = f"import asyncio, {find_interrupted_tasks.__module__} as one; print(*asyncio.run(one.find_interrupted_tasks()), end='')"
    return subprocess.check_output([sys.executable, "-c", code], env=os.environ | {"TMPDIR": str(folder)}, text=True)


async def test_a_task_that_is_cut_off_with_all_processes_is_named_and_not_repeated(shop: Shop, tmp_path: Path) -> None:
    shop.environment["SHOP_SETTINGS"] = '{"worker_concurrency": 1, "worker_pool": "threads"}'
    sent = await shop.produce(SEND_TWO)
    trial = shop.start(*HOLD)
    await until(lambda: shop.log)
    kill_all(trial)
    while not (waiting := await shop.count(shop.queue)):  # until RabbitMQ has noticed
        await asyncio.sleep(0.02)
    assert (len(shop.log), waiting) == (1, 1)
    cut_off = sent[shop.log[0].removeprefix("hold ")]
    output = tmp_path / "output"
    with output.open("wb") as file:
        shop.start(*HOLD, stderr=file)
    await until(lambda: len(shop.log) == 2 and "Delete" in output.read_text(encoding="utf-8"))
    [told] = [line for line in output.read_text(encoding="utf-8").splitlines() if "cut off" in line]
    assert f"shop.habits.hold[{cut_off}]" in told
    assert "may not be performed again" in told


async def test_a_folder_stays_while_its_trial_lives_and_goes_if_nothing_was_cut_off(
    sqlite_template: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with create_canary_directory() as living:
        shutil.copy(sqlite_template, living / STORE)
        shutil.copytree(living, f"{living}-killed")
        assert await find_interrupted_tasks() == []
        assert os.listdir(tmp_path) == [living.name]


async def test_what_it_cannot_perform_stays_with_the_workers(shop: Shop, tmp_path: Path) -> None:
    await shop.produce("""
        app.send_task("shop.tasks.add", (1, 2, 3))
        app.backend.mark_as_revoked(add.delay(5).id)  # as a worker does when it hears of a revoke()
        add.delay("1", "2")
    """)
    shop.environment["SHOP_SETTINGS"] = '{"worker_concurrency": 3}'
    elsewhere = "amqp://127.0.0.1:1"  # the broker of real workers is none of its business
    trial = shop.start(
        "actorjobs", "try", "celery", "shop", "--task=shop.tasks.add", "--port=0", ACTORJOBS_BROKER_URL=elsewhere
    )
    await until(lambda: shop.log)
    trial.terminate()
    assert trial.wait(TIMEOUT_SECONDS) == 0
    await has_waiting(shop, 2)
    assert shop.log == ["add 1 2"]
    assert await shop.count(f"{shop.queue}.refused") is None


@pytest.mark.parametrize(
    ("is_quorum", "task", "words"),
    [
        (True, "add", "may return to a quorum queue"),
        (False, "none", "shop.tasks.add"),
        (False, "report_error", "errback"),
    ],
)
async def test_what_it_cannot_do_is_said(shop: Shop, tmp_path: Path, task: str, words: str) -> None:
    output = tmp_path / "output"
    with output.open("wb") as file:
        trial = shop.start("actorjobs", "try", "celery", "shop", f"--task=shop.tasks.{task}", stderr=file)
    assert trial.wait(TIMEOUT_SECONDS) == 2
    assert words in output.read_text(encoding="utf-8")


async def test_a_retry_goes_to_celerys_workers(shop: Shop) -> None:
    await shop.produce("from shop.habits import ring; ring.delay(1)")
    trial = shop.start("actorjobs", "try", "celery", "shop", "--task=shop.habits.ring", "--port=0")
    await until(lambda: shop.log)
    trial.terminate()
    assert trial.wait(TIMEOUT_SECONDS) == 0
    shop.start_worker()
    await until(lambda: len(shop.log) > 1)
    assert shop.log == ["ring 0 eager=False", "ring 1 eager=False"]
