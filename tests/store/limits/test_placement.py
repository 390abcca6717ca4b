"""A stored run gets the keys that its dispatch would get under the current limits."""

from __future__ import annotations

import pytest

from actorjobs._jobs.options.limits import Concurrency, Limit, Ordered
from actorjobs._store.store import Store
from tests.store.conformance.support import accepted
from tests.store.limits.support import claim_all, for_customer, start_worker


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize("limit", [Concurrency(1, by="customer"), Ordered(by="customer")], ids=["concurrency", "order"])
async def test_run_that_predates_a_limit_shares_its_key_with_later_runs(
    store: Store, limit: Limit, tenant: str | None
) -> None:
    await accepted(store, for_customer("ada", tenant=tenant))
    await start_worker(store, limit)
    await accepted(store, for_customer("ada", tenant=tenant), for_customer("grace", tenant=tenant))
    assert sorted(claim.payload for claim in await claim_all(store)) == [
        '{"customer":"ada","units":1}',
        '{"customer":"grace","units":1}',
    ]
