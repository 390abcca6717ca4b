"""The reads and writes with which workers share their waits."""

from __future__ import annotations

from collections.abc import Collection
from types import SimpleNamespace
from typing import Any, cast

import pytest

import actorjobs as aj
from actorjobs._model.wait_graph import HandlerWait
from actorjobs._store.dependencies.handler_waits import HandlerWaits
from actorjobs._worker.waits import lender, recorder
from actorjobs._worker.waits.lender import ReadBudget
from actorjobs._worker.waits.recorder import WaitRecorder
from tests.conftest import MakeRuntime

FIRST, SECOND = (HandlerWait("parent", 1, 0, child) for child in ("first", "second"))


class Rows(set[HandlerWait]):
    """A stand-in for `HandlerWaits`, whose writes can commit and then fail."""

    loses_response = False
    writes = 0

    async def record(self, begun: Collection[HandlerWait], ended: Collection[HandlerWait]) -> None:
        self.writes += 1
        self.difference_update(ended)
        self.update(begun)
        if self.loses_response:
            raise aj.StoreUnavailable("The connection was lost.")


@pytest.fixture
def rows(monkeypatch: pytest.MonkeyPatch) -> Rows:
    monkeypatch.setattr(recorder, "RECORD_INTERVAL", 0)
    return Rows()


async def test_only_a_wait_that_lasts_is_recorded(rows: Rows) -> None:
    waits = WaitRecorder(cast("Any", SimpleNamespace(handler_waits=rows)))
    for sample in ([FIRST], [SECOND], [SECOND], [SECOND]):
        await waits.update(sample)
    assert (rows, rows.writes) == ({SECOND}, 1)
    await waits.update([])
    assert (rows, waits.has_rows) == (set(), False)


async def test_wait_is_removed_although_its_write_seemed_to_fail(rows: Rows) -> None:
    waits = WaitRecorder(cast("Any", SimpleNamespace(handler_waits=rows)))
    await waits.update([FIRST])
    rows.loses_response = True
    with pytest.raises(aj.StoreUnavailable):
        await waits.update([FIRST])
    rows.loses_response = False
    await waits.update([])
    assert not rows


@pytest.mark.parametrize(("workers", "nodes"), [(1, 10), (20, 4000)])
def test_fleet_reads_the_same_number_of_nodes_at_any_size(
    workers: int, nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(lender, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(lender, "random", SimpleNamespace(uniform=lambda low, high: (low + high) / 2))
    budget = ReadBudget(lender.MAX_WHOLE_PAUSE)
    total = 0
    while now < 1000:
        if budget.is_ready:
            budget.charge(nodes, workers)
            total += (nodes + lender.READ_OVERHEAD) * workers
        now += 0.02
    assert total / now == pytest.approx(lender.NODES_PER_SECOND, rel=0.05)


async def test_pool_without_waiters_never_reads_or_writes_waits(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    @aj.job("waits:plain")
    async def plain() -> None: ...

    calls: list[object] = []
    for name in ("load", "load_part", "record"):
        monkeypatch.setattr(HandlerWaits, name, lambda *arguments: calls.append(arguments))
    async with make_runtime(plain, queues={"default": 1}) as runtime:
        for run in await runtime.dispatch_many([plain.envelope() for _ in range(5)]):
            await run.result()
    assert not calls
