"""Behavior that depends on the platform's clock, files, and event loops."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._codec.fingerprint import LIBRARY
from actorjobs._model.lease import LockState
from actorjobs._model.run import new_id
from actorjobs._store.backends.registry import parse_url, redact_store_url
from actorjobs._worker.liveness.lock_file import LockFile, new_owner_id, new_worker, read_lock
from tests.conftest import MakeRuntime
from tests.system.portability import app
from tests.system.portability.project import windows_only


@windows_only
def test_consecutive_ids_are_ordered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time_ns", lambda: 0)  # The clock is coarse on Windows, but not under Wine.
    ids = [new_id() for _ in range(1000)]
    assert ids == sorted(ids)


def test_standard_library_is_not_application_code() -> None:
    assert LIBRARY.search(shutil.__file__)


@pytest.mark.parametrize("name", ["José's jobs.db", "100%2541.db", "a%3Fb%40c%40.db"])
def test_displayed_url_refers_to_the_same_file(tmp_path: Path, name: str) -> None:
    url = f"sqlite:///{tmp_path / name}"
    assert Path(parse_url(redact_store_url(url)).database) == Path(parse_url(url).database)


def test_lock_file_reflects_the_state_of_its_worker() -> None:
    lock = LockFile(new_owner_id())
    worker = new_worker(lock.path)
    assert read_lock(worker) is LockState.HELD
    lock.mark(working=False)
    assert read_lock(worker) is LockState.UNKNOWN
    lock.release()
    assert not lock.path.exists()


@windows_only
async def test_closed_runtime_leaves_no_file_open(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    async with make_runtime(app.threaded):
        assert await (await app.threaded.dispatch("a")).result() == "a"
    shutil.rmtree(tmp_path)


@windows_only
def test_isolation_works_on_the_selector_event_loop(make_runtime: MakeRuntime) -> None:
    async def perform() -> str:
        async with make_runtime(app.durable):
            return await (await app.durable.dispatch("a")).result()

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(perform()) == "aa"


@windows_only
@pytest.mark.parametrize("limit", [{"memory": 2**30}, {"cpu": 10}, {"files": 100}], ids=str)
async def test_only_a_worker_rejects_resource_limits(make_runtime: MakeRuntime, limit: dict[str, int]) -> None:
    limited = aj.job("limited", isolation=aj.Process(**limit))(app.repeat)
    async with make_runtime(limited).client():
        await limited.dispatch("a")
    with pytest.raises(aj.InvalidOption, match="of job 'limited' requires Linux or macOS"):
        await make_runtime(limited).open()
    with pytest.raises(aj.InvalidOption, match="of queue 'default' requires Linux or macOS"):
        await make_runtime(app.threaded, queues={"default": aj.Queue(isolation=aj.Process(**limit))}).open()
