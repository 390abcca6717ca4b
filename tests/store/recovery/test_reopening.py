"""The state of a run after a manual retry."""

from __future__ import annotations

import pytest

from actorjobs._model.run import RunState
from actorjobs._store.schema.tables import OrderRank
from actorjobs._store.store import Store
from tests.store.conformance.support import create_run_in
from tests.store.support import read_row, write_row


@pytest.mark.parametrize(("delay", "rank"), [(60, OrderRank.WAITING), (0, OrderRank.PINNED)])
async def test_retry_resets_the_counters_and_pins_only_a_run_that_was_due(
    store: Store, delay: float, rank: OrderRank
) -> None:
    run = await create_run_in(store, RunState.CANCELED, delay=delay)
    counters = ("lost_attempts", "forgiven_losses", "failures")
    await write_row(store, run.id, order_rank=OrderRank.WAITING, **dict.fromkeys(counters, 2))
    before = await read_row(store, run.id)
    await store.retries.reopen_many([run.id], None, None)
    row = await read_row(store, run.id)
    assert [getattr(row, name) for name in counters] == [0, 0, 0]
    assert (row.order_rank, row.seq, row.finished_at, row.reason) == (rank, before.seq + 1, None, None)
