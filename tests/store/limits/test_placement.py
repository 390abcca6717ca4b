"""A stored run gets the keys that its dispatch would get under the current limits."""

from __future__ import annotations

import pytest

import actorjobs as aj
from actorjobs._store.store import Store
from tests.store.conformance.support import insert_runs
from tests.store.limits.support import claim_all, for_customer, start_worker, use_limits


@pytest.mark.parametrize("tenant", [None, "acme"])
async def test_run_that_predates_its_limits_gets_the_partition_of_a_new_dispatch(
    store: Store, tenant: str | None
) -> None:
    await insert_runs(store, for_customer("ada", tenant=tenant, priority=7))
    limits = [aj.Concurrency(1, by="tenant"), aj.Rate(5, per=60, by="customer")]
    await start_worker(store, *limits, fair_by="tenant")
    [claim] = await claim_all(store)
    placement = use_limits(store, *limits, fair_by="tenant").place(for_customer("ada", tenant=tenant, priority=7))
    assert claim.partition_key == placement.partition_key
