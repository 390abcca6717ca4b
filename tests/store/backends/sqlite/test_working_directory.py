"""A relative path selects the file when the runtime opens."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import actorjobs as aj
from tests.support.waiting import TIMEOUT_SECONDS

STORE = "sqlite:///jobs.db"


@aj.job("directory:enter")
async def enter(directory: str) -> None:
    os.chdir(directory)


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Start in a directory whose name is special in a URL, and return an empty directory."""
    for name in ("a@b@%41#", "elsewhere"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "a@b@%41#")
    return tmp_path / "elsewhere"


async def test_handler_may_change_the_directory(elsewhere: Path) -> None:
    async with aj.Runtime(store=STORE, jobs=[enter]) as runtime:
        await (await enter.dispatch(str(elsewhere))).result(timeout=TIMEOUT_SECONDS)
        async with runtime.store.engine.begin() as tx:
            await enter.options(tx=tx).dispatch(".")
    assert os.listdir(elsewhere) == []


async def test_worker_that_starts_in_another_directory_uses_the_same_file(elsewhere: Path) -> None:
    @asynccontextmanager
    async def context() -> AsyncGenerator[None]:
        os.chdir(elsewhere)
        yield

    async with aj.Runtime(store=STORE, jobs=[enter], context=context):
        await (await enter.dispatch(".")).result(timeout=TIMEOUT_SECONDS)
    assert os.listdir(elsewhere) == []


async def test_replaced_file_is_detected_from_another_directory(elsewhere: Path) -> None:
    file = Path.cwd() / "jobs.db"
    async with aj.Runtime(store=STORE, jobs=[enter]).client():
        os.chdir(elsewhere)
        await enter.dispatch(".")
        (elsewhere / "new.db").touch()
        (elsewhere / "new.db").replace(file)
        with pytest.raises(aj.StoreUnavailable, match="was deleted or replaced"):
            await enter.dispatch(".")
