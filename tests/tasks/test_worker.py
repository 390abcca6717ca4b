"""A worker stops every component that it started, even if one of them fails."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.pool import Pool
from actorjobs._tasks import Periodic


@aj.job("actors:double")
async def double(n: int) -> int:
    return 2 * n


def _fail(*_: Any) -> None:
    raise ValueError("a component failed")


async def test_failed_start_stops_started_components(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Pool, "start", _fail)
    runtime = aj.Runtime(store=sqlite_url, jobs=[double])
    with pytest.raises(ValueError, match="a component failed"):
        async with runtime:
            pass
    async with runtime.client() as client:
        assert not await client.store.workers.list()


async def test_failed_stop_does_not_prevent_stopping_other_components(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop = Periodic.stop

    async def stop_and_fail(self: Periodic) -> None:
        await stop(self)
        raise ValueError("a component failed")

    monkeypatch.setattr(Periodic, "stop", stop_and_fail)
    runtime = aj.Runtime(store=sqlite_url, jobs=[double])
    with pytest.raises(ValueError, match="a component failed"):
        async with runtime:
            assert await (await double.dispatch(2)).result(timeout=60) == 4
    async with runtime.client() as client:
        assert not await client.store.workers.list()
