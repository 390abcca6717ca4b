"""A worker stops whatever it has started, also when a part of it fails."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.pool import Pool
from actorjobs._tasks import Periodic


@aj.job("actors:double")
async def double(n: int) -> int:
    return 2 * n


def _fail_at_once(*_: Any) -> None:
    raise ValueError("a part fails")


async def test_a_failed_start_stops_what_had_started(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Pool, "start", _fail_at_once)
    runtime = aj.Runtime(store=sqlite_url, jobs=[double])
    with pytest.raises(ValueError, match="a part fails"):
        async with runtime:
            pass
    async with runtime.client() as client:
        assert not await client.store.workers.list()


async def test_a_part_that_fails_to_stop_does_not_keep_the_others(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop = Periodic.stop

    async def stop_and_fail(self: Periodic) -> None:
        await stop(self)
        raise ValueError("a part fails")

    monkeypatch.setattr(Periodic, "stop", stop_and_fail)
    runtime = aj.Runtime(store=sqlite_url, jobs=[double])
    with pytest.raises(ValueError, match="a part fails"):
        async with runtime:
            assert await (await double.dispatch(2)).result(timeout=60) == 4
    async with runtime.client() as client:
        assert not await client.store.workers.list()
