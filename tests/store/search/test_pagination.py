"""Pagination with rare matches, using tiny scan windows to check that each ID is scanned once."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from sqlalchemy import event
from sqlalchemy.engine import Engine

from actorjobs._model.run import RunFilter, RunState
from actorjobs._store.search import pagination as pages
from actorjobs._store.store import Store
from tests.store.conformance.support import create_run_in, end, envelope, insert_runs, run_id, take
from tests.store.databases import Stores


@pytest.fixture(params=["sqlite_url", pytest.param("postgres_url", marks=pytest.mark.long)])
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


@pytest.fixture
async def store(stores: Stores, url: str, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.setattr(pages, "FIRST_WINDOW", 3)
    monkeypatch.setattr(pages, "MAX_WINDOW", 5)
    monkeypatch.setattr(pages, "ID_BATCH_SIZE", 2)
    return await stores.open(url)


async def read_all_pages(store: Store, where: RunFilter, **options: Any) -> tuple[list[str], int]:
    """Return the IDs from all pages, and the number of empty pages that had a cursor."""
    seen: list[str] = []
    empty = 0
    cursor: str | None = None
    for _ in range(200):
        page = await store.runs.list(where, limit=2, cursor=cursor, **options)
        assert len(page) <= 2
        seen += [run.id for run in page]
        empty += not page.runs and page.cursor is not None
        assert page.cursor is None or page.cursor != cursor
        cursor = page.cursor
        if cursor is None:
            return seen, empty
    raise AssertionError("Pagination did not terminate.")


@pytest.mark.slow
@pytest.mark.parametrize(
    "timeout", [pytest.param(0.0, marks=pytest.mark.long), 60.0], ids=["no time budget", "long time budget"]
)
@pytest.mark.parametrize("few", [0, 5000], ids=["many", "few"])
async def test_no_run_is_skipped_or_duplicated(
    store: Store, monkeypatch: pytest.MonkeyPatch, timeout: float, few: int
) -> None:
    monkeypatch.setattr(pages, "SCAN_SECONDS", timeout)
    monkeypatch.setattr(pages, "FEW", few)
    runs = [
        await create_run_in(store, state, tags=("rare",) if number == 0 else ())
        for number, state in itertools.product(range(3), RunState)
    ]
    ids = sorted(run.id for run in runs)
    choices = [None, *itertools.combinations(RunState, 1), *itertools.pairwise(RunState), tuple(RunState)]
    for oldest_first, states in itertools.product((True, False), choices):
        for tag in (None, "rare", "unknown"):
            expected = {
                run.id for run in runs if (states is None or run.state in states) and (tag is None or tag in run.tags)
            }
            listed, _ = await read_all_pages(store, RunFilter(state=states, tag=tag), oldest_first=oldest_first)
            in_order = [id for id in (ids if oldest_first else ids[::-1]) if id in expected]
            assert listed == in_order, (oldest_first, states, tag)


async def test_short_page_has_cursor_to_continue(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "SCAN_SECONDS", 0.0)
    first = envelope(job="suite:rare")
    await store.dispatches.insert([first, *(envelope() for _ in range(20))])
    page = await store.runs.list(RunFilter(job="suite:rare"), limit=2, cursor=None)
    assert (list(page), page.cursor is not None) == ([], True)
    listed, empty = await read_all_pages(store, RunFilter(job="suite:rare"))
    assert listed == [first.id]
    assert empty >= 5


async def test_indexed_filters_need_no_scan(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "SCAN_SECONDS", 0.0)
    monkeypatch.setattr(pages, "FEW", 4)
    parent = await create_run_in(store, RunState.SUCCEEDED, idempotency_key="key", queue="other")
    child = envelope(parent=parent.id, queue="other")
    await store.dispatches.insert([child, *(envelope() for _ in range(20))])
    for where, expected in (
        (RunFilter(state=(RunState.SUCCEEDED,)), parent.id),
        (RunFilter(idempotency_key="key"), parent.id),
        (RunFilter(parent=parent.id), child.id),
        (RunFilter(queue="other", state=(RunState.QUEUED,)), child.id),
    ):
        assert await read_all_pages(store, where) == ([expected], 0), where
    assert await read_all_pages(store, RunFilter(idempotency_key="\0")) == ([], 0)


async def test_other_namespaces_do_not_appear_in_pages(stores: Stores, url: str, store: Store) -> None:
    from actorjobs._store.store import open_store
    from actorjobs._support.clock import SystemClock

    own_run = envelope()
    await store.dispatches.insert([own_run])
    other = await open_store(url, namespace="other", clock=SystemClock())
    await other.open()
    await other.dispatches.insert([envelope() for _ in range(30)])
    await other.close()
    assert await read_all_pages(store, RunFilter()) == ([own_run.id], 0)


async def test_sqlite_uses_index_for_rare_states(stores: Stores, sqlite_url: str) -> None:
    store = await stores.open(sqlite_url)
    await create_run_in(store, RunState.SUCCEEDED)
    executed: list[tuple[str, Any]] = []

    def record(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        if "FROM actorjobs_runs" in statement:
            executed.append((statement, parameters))

    event.listen(Engine, "before_cursor_execute", record)
    try:
        for states in ((RunState.EXPIRED,), (RunState.EXPIRED, RunState.CANCELED), (RunState.QUEUED, RunState.RUNNING)):
            await store.runs.list(RunFilter(state=states), limit=5, cursor=None)
            await store.runs.count_by_state(RunFilter(state=states))
        await store.queues.list()
        await store.runs.summaries([], 5)
    finally:
        event.remove(Engine, "before_cursor_execute", record)
    assert len(executed) > 10
    async with store.engine.connect() as connection:
        for statement, parameters in executed:
            plan = (await connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {statement}", parameters)).mappings().all()
            steps = [str(row["detail"]) for row in plan]
            assert not [step for step in steps if step.startswith("SCAN actorjobs_runs") and "INDEX" not in step], steps
            if "state IN ('" in statement or "state = '" in statement:
                assert not [step for step in steps if "sqlite_autoindex" in step], (statement, steps)


async def test_few_succeeded_runs_are_found_behind_a_backlog(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "SCAN_SECONDS", 0.0)
    succeeded = await create_run_in(store, RunState.SUCCEEDED)
    await store.dispatches.insert([envelope() for _ in range(20)])
    page = await store.runs.list(RunFilter(state=(RunState.SUCCEEDED,)), limit=2, cursor=None)
    assert ([run.id for run in page], page.cursor) == ([succeeded.id], None)


@pytest.mark.parametrize("oldest_first", [False, True])
async def test_scan_skips_a_backlog_in_front_of_succeeded_runs(
    store: Store, monkeypatch: pytest.MonkeyPatch, oldest_first: bool
) -> None:
    for name, value in {"SCAN_SECONDS": 0.0, "FEW": 1, "FIRST_WINDOW": 5}.items():
        monkeypatch.setattr(pages, name, value)
    await store.dispatches.insert([envelope() for _ in range(20)])
    ids = [(await create_run_in(store, RunState.SUCCEEDED)).id for _ in range(3)]
    await store.dispatches.insert([envelope() for _ in range(20)])
    where = RunFilter(state=(RunState.SUCCEEDED,))
    # Without time, each page is a single window.
    first = await store.runs.list(where, limit=3, cursor=None, oldest_first=oldest_first)
    second = await store.runs.list(where, limit=3, cursor=first.cursor, oldest_first=oldest_first)
    assert [run.id for run in second] == sorted(ids, reverse=not oldest_first)


async def test_succeeded_runs_are_counted_inside_and_outside_batches(store: Store) -> None:
    await create_run_in(store, RunState.SUCCEEDED)
    await insert_runs(store, envelope(batch=await store.batches.open(run_id(), "import")))
    await end(store, (await take(store))[0])
    assert (await store.runs.count_by_state(RunFilter()))[RunState.SUCCEEDED] == 2
