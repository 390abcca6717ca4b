"""Old runs are found through indexes, however many newer runs there are."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin import runs as admin
from actorjobs._model.run import RunFilter, shorten_id
from actorjobs._store.search import pagination
from actorjobs._store.store import Store
from actorjobs.admin import BulkResult
from tests.store.growth.history import add_runs


@pytest.fixture(autouse=True)
def _one_small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("FIRST_WINDOW", "FIRST_INDEXED_WINDOW", "FEW"):
        monkeypatch.setattr(pagination, name, 10)
    monkeypatch.setattr(pagination, "SCAN_SECONDS", 0)
    monkeypatch.setattr(admin, "MAX_FIND_SECONDS", 0)


async def first_page(store: Store, **criteria: Any) -> list[str]:
    return sorted(run.id for run in await store.runs.list(RunFilter(**criteria), limit=20, cursor=None))


@pytest.mark.slow
@pytest.mark.parametrize("state", [aj.RunState.SUCCEEDED, aj.RunState.DEAD_LETTERED, aj.RunState.QUEUED])
async def test_small_tenants_are_found_at_once(store: Store, state: aj.RunState) -> None:
    acme, globex = (f"{name}-{store._context.namespace}" for name in ("acme", "globex"))
    first, second = [await add_runs(store, 2, tenant=name, state=state.value) for name in (acme, globex)]
    await add_runs(store, 30, tenant="large", state=state.value)
    for states in (None, (state,), (state, aj.RunState.CANCELED)):
        assert await first_page(store, tenant=acme, state=states) == sorted(first)
        assert await first_page(store, tenant=(acme, globex), state=states) == sorted(first + second)
    assert (await store.runs.count_by_state(RunFilter(tenant=acme)))[state] == 2


@pytest.mark.parametrize("state", [aj.RunState.DEAD_LETTERED, aj.RunState.QUEUED])
async def test_rare_state_of_a_large_tenant_is_found_at_once(store: Store, state: aj.RunState) -> None:
    rare = await add_runs(store, 1, tenant="large", state=state.value)
    await add_runs(store, 30, tenant="large")
    assert await first_page(store, tenant="large", state=(state,)) == rare


async def test_optional_job_index_is_used(store: Store) -> None:
    async def execute(sql: str) -> None:
        await store._context.database.write(lambda connection: connection.exec_driver_sql(sql))

    rare = await add_runs(store, 1, job="yearly:report")
    await add_runs(store, 30)
    assert await first_page(store, job="yearly:report") == []
    await execute("CREATE INDEX actorjobs_runs_job ON actorjobs_runs (job, id)")
    try:
        assert await first_page(store, job="yearly:report") == rare
    finally:
        is_mysql = store._context.database.url.get_backend_name() in ("mysql", "mariadb")
        await execute("DROP INDEX actorjobs_runs_job" + (" ON actorjobs_runs" if is_mysql else ""))


async def test_short_id_resolves_without_a_scan(client: aj.Runtime, store: Store) -> None:
    [oldest] = await add_runs(store, 1)
    short_id = shorten_id(oldest)
    assert await first_page(store, search=short_id) == [oldest]
    await add_runs(store, 30)
    assert await client.runs.find(short_id.upper()) == oldest
    await add_runs(store, 1, id=f"{short_id}-ffffffffffff")
    with pytest.raises(aj.InvalidOption, match=f"Several run IDs match .*{oldest}"):
        await client.runs.find(short_id)


async def test_bulk_replay_skips_a_run_that_is_retried_after_it_was_listed(
    client: aj.Runtime, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    [run_id] = await add_runs(store, 1, state="dead_lettered")
    list_ids = store.runs.list_ids

    async def list_and_retry(*args: Any, **kwargs: Any) -> object:
        page = await list_ids(*args, **kwargs)
        await client.runs.retry(run_id)
        return page

    monkeypatch.setattr(store.runs, "list_ids", list_and_retry)
    assert await client.runs.replay_many(state="dead_lettered") == BulkResult(matched=1, skipped=1)
