"""`actorjobs try celery` performs one task beside Celery's workers, and goes back at any moment."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import tempfile
from collections import Counter
from pathlib import Path

import pytest

from actorjobs.integrations.celery.trial_folders import STORE, cut_off_tasks, trial_folder
from tests.integrations.celery.conftest import Shop
from tests.patience import PATIENCE_SECONDS, until

pytestmark = pytest.mark.long

COUNT = 100


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
async def test_nothing_is_lost_when_it_ends(shop: Shop, broker: str, tmp_path: Path, stop: signal.Signals) -> None:
    shop.set_visibility(3600)
    await shop.produce(f"""
        for number in range({COUNT}): chain(add.s(number), greet.s())()
    """)
    output = tmp_path / "output"
    with output.open("wb") as file:
        trial = shop.start("actorjobs", "try", "celery", "shop", "--task=shop.tasks.add", "--port=0", stdout=file)
    await until(lambda: shop.log)
    assert not [line for line in shop.log if line.startswith("greet")]
    trial.send_signal(stop)
    trial.wait(PATIENCE_SECONDS)
    if stop is signal.SIGKILL:
        shop.set_visibility(5)
    shop.start_worker()
    expected = {f"add {number} 1" for number in range(COUNT)} | {f"greet {number + 1}" for number in range(COUNT)}
    await until(lambda: not expected - {*shop.log})
    twice = [line for line, count in Counter(shop.log).items() if count > 1]
    if stop is signal.SIGTERM:
        assert not twice
        assert "shop.tasks.add: " in output.read_text(encoding="utf-8")
    elif broker == "rabbitmq":  # with a short visibility timeout, others perform things twice, too
        assert max(Counter(shop.log).values()) <= 2  # what it had not acknowledged yet


async def test_a_task_that_a_kill_cuts_off_does_not_begin_again_and_is_named(shop: Shop, tmp_path: Path) -> None:
    shop.environment["SHOP_SETTINGS"] = '{"worker_concurrency": 1, "worker_pool": "threads"}'
    sent = await shop.produce("from shop.habits import hold; sent = {number: hold.delay(number) for number in (1, 2)}")
    trial = shop.start("actorjobs", "try", "celery", "shop", "--task=shop.habits.hold", "--port=0")
    await until(lambda: shop.log)
    trial.kill()
    trial.wait(PATIENCE_SECONDS)
    while not (waiting := await shop.count(shop.queue)):  # until RabbitMQ has noticed
        await asyncio.sleep(0.02)
    assert (len(shop.log), waiting) == (1, 1)
    cut_off = sent[shop.log[0].removeprefix("hold ")]
    output = tmp_path / "output"
    with output.open("wb") as file:
        shop.start("actorjobs", "try", "celery", "shop", "--task=shop.habits.hold", "--port=0", stderr=file)
    await until(lambda: len(shop.log) == 2)
    [told] = [line for line in output.read_text(encoding="utf-8").splitlines() if "cut off" in line]
    assert f"shop.habits.hold[{cut_off}]" in told
    assert "may not be performed again" in told


async def test_a_folder_stays_while_its_trial_lives_and_goes_if_nothing_was_cut_off(
    sqlite_template: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with trial_folder() as living:
        shutil.copy(sqlite_template, living / STORE)
        shutil.copytree(living, f"{living}-killed")
        assert await cut_off_tasks() == []
        assert os.listdir(tmp_path) == [living.name]


async def test_what_it_cannot_perform_stays_with_the_workers(shop: Shop, tmp_path: Path) -> None:
    await shop.produce("app.send_task('shop.tasks.add', ('many',)); add.delay(1)")
    shop.start("actorjobs", "try", "celery", "shop", "--task=shop.tasks.add", "--port=0")
    await until(lambda: shop.log)
    assert shop.log == ["add 1 1"]
    assert await shop.count(f"{shop.queue}.refused") is None


@pytest.mark.parametrize("is_quorum", [True])
@pytest.mark.parametrize(("task", "words"), [("add", "may return to a quorum queue"), ("none", "shop.tasks.add")])
async def test_what_it_cannot_do_is_said(shop: Shop, tmp_path: Path, task: str, words: str) -> None:
    output = tmp_path / "output"
    with output.open("wb") as file:
        trial = shop.start("actorjobs", "try", "celery", "shop", f"--task=shop.tasks.{task}", stderr=file)
    assert trial.wait(PATIENCE_SECONDS) == 2
    assert words in output.read_text(encoding="utf-8")


async def test_a_retry_goes_to_celerys_workers(shop: Shop) -> None:
    await shop.produce("from shop.habits import ring; ring.delay(1)")
    trial = shop.start("actorjobs", "try", "celery", "shop", "--task=shop.habits.ring", "--port=0")
    await until(lambda: shop.log)
    trial.terminate()
    assert trial.wait(PATIENCE_SECONDS) == 0
    shop.start_worker()
    await until(lambda: len(shop.log) > 1)
    assert shop.log == ["ring 0 eager=False", "ring 1 eager=False"]
