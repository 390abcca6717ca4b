"""Workers with different definitions of a job's limits, as during a rolling deploy."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._store.limits import claims
from actorjobs._store.limits.placement import set_partition_keys
from actorjobs._store.sql.dialect import Dialect
from tests.conftest import MakeRuntime
from tests.support.waiting import until

OLD = [aj.Concurrency(8, key="old")]
NEW = [aj.Concurrency(1, key="new")]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("before", "after"), [(OLD, NEW), ([], NEW), (OLD, [])], ids=["changed", "added", "removed"])
async def test_the_newer_limits_win_once(
    make_runtime: MakeRuntime, every_url: str, monkeypatch: pytest.MonkeyPatch, before: Any, after: Any
) -> None:
    moves: list[tuple[str, str]] = []

    def record(dialect: Dialect, connection: Any, partition_keys: Mapping[str, str]) -> None:
        moves.extend(partition_keys.items())
        set_partition_keys(dialect, connection, partition_keys)

    monkeypatch.setattr(claims, "set_partition_keys", record)
    running: set[str] = set()
    overlaps: list[int] = []

    async def work(ctx: aj.JobContext) -> None:
        running.add(ctx.run_id)
        await asyncio.sleep(0.03)
        overlaps.append(len(running))
        running.remove(ctx.run_id)

    old_job = aj.job("test:work", limits=before)(work)
    new_job = aj.job("test:work", limits=after)(work)
    queues = {"default": aj.Queue(2)}
    async with (
        make_runtime(old_job, store=every_url, queues=queues),
        make_runtime(new_job, store=every_url, queues=queues) as new,
    ):
        await new.dispatch_many([new_job.envelope() for _ in range(40)])
        await until(lambda: len(overlaps) == 40)
    assert Counter(partition_key for _, partition_key in moves) == {}
    if after:
        assert max(overlaps) == 1
