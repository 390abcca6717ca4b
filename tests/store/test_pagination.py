"""Paging where matches are rare: windows that are small enough to see that every id is looked at once."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
from sqlalchemy import event
from sqlalchemy.engine import Engine

from actorjobs._model.run import RunFilter, RunState
from actorjobs._store import Store
from actorjobs._store.search import pagination as pages
from tests.store.conformance.support import brought_to, envelope
from tests.store.databases import Stores


@pytest.fixture(params=["sqlite_url", pytest.param("postgres_url", marks=pytest.mark.long)])
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


@pytest.fixture
async def store(stores: Stores, url: str, monkeypatch: pytest.MonkeyPatch) -> Store:
    monkeypatch.setattr(pages, "FIRST_WINDOW", 3)
    monkeypatch.setattr(pages, "LARGEST_WINDOW", 5)
    monkeypatch.setattr(pages, "ID_BATCH_SIZE", 2)
    return await stores.opened(url)


async def to_the_end(store: Store, where: RunFilter, **options: Any) -> tuple[list[str], int]:
    """Every id, page after page, and how many pages were empty though there was more."""
    seen: list[str] = []
    empty, cursor = 0, None
    for _ in range(200):
        page = await store.runs.list(where, limit=2, cursor=cursor, **options)
        assert len(page) <= 2
        seen += [run.id for run in page]
        empty += not page.runs and page.cursor is not None
        assert page.cursor is None or page.cursor != cursor
        cursor = page.cursor
        if cursor is None:
            return seen, empty
    raise AssertionError("the pages have no end")


@pytest.mark.parametrize(
    "timeout", [pytest.param(0.0, marks=pytest.mark.long), 60.0], ids=["gives up at once", "has time"]
)
@pytest.mark.parametrize("few", [0, 5000], ids=["many", "few"])
async def test_no_run_is_left_out_or_doubled(
    store: Store, monkeypatch: pytest.MonkeyPatch, timeout: float, few: int
) -> None:
    monkeypatch.setattr(pages, "SCAN_SECONDS", timeout)
    monkeypatch.setattr(pages, "FEW", few)
    runs = [
        await brought_to(store, state, tags=("rare",) if number == 0 else ())
        for number, state in itertools.product(range(3), RunState)
    ]
    ids = sorted(run.id for run in runs)
    choices = [None, *itertools.combinations(RunState, 1), *itertools.pairwise(RunState), tuple(RunState)]
    for oldest_first, states in itertools.product((True, False), choices):
        for tag in (None, "rare", "nobody"):
            wanted = {
                run.id for run in runs if (states is None or run.state in states) and (tag is None or tag in run.tags)
            }
            found, _ = await to_the_end(store, RunFilter(state=states, tag=tag), oldest_first=oldest_first)
            in_order = [id for id in (ids if oldest_first else ids[::-1]) if id in wanted]
            assert found == in_order, (oldest_first, states, tag)


async def test_a_short_page_has_a_cursor_that_goes_on(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "SCAN_SECONDS", 0.0)
    first = envelope(job="suite:rare")
    await store.dispatches.insert([first, *(envelope() for _ in range(20))])
    page = await store.runs.list(RunFilter(job="suite:rare"), limit=2, cursor=None)
    assert (list(page), page.cursor is not None) == ([], True)
    found, empty = await to_the_end(store, RunFilter(job="suite:rare"))
    assert found == [first.id]
    assert empty >= 5


async def test_what_an_index_finds_needs_no_search(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "SCAN_SECONDS", 0.0)
    monkeypatch.setattr(pages, "FEW", 4)
    parent = await brought_to(store, RunState.SUCCEEDED, idempotency_key="key", queue="other")
    child = envelope(parent=parent.id, queue="other")
    await store.dispatches.insert([child, *(envelope() for _ in range(20))])
    for where, wanted in (
        (RunFilter(state=(RunState.SUCCEEDED,)), parent.id),
        (RunFilter(idempotency_key="key"), parent.id),
        (RunFilter(parent=parent.id), child.id),
        (RunFilter(queue="other", state=(RunState.QUEUED,)), child.id),
    ):
        assert await to_the_end(store, where) == ([wanted], 0), where
    assert await to_the_end(store, RunFilter(idempotency_key="\0")) == ([], 0)


async def test_runs_of_other_namespaces_fill_windows_but_no_pages(stores: Stores, url: str, store: Store) -> None:
    from actorjobs._store import open_store
    from actorjobs._support.clock import SystemClock

    own = envelope()
    await store.dispatches.insert([own])
    other = await open_store(url, namespace="other", clock=SystemClock())
    await other.open()
    await other.dispatches.insert([envelope() for _ in range(30)])
    await other.close()
    assert await to_the_end(store, RunFilter()) == ([own.id], 0)


async def test_on_sqlite_what_is_rare_is_found_by_its_index(stores: Stores, sqlite_url: str) -> None:
    store = await stores.opened(sqlite_url)
    await brought_to(store, RunState.SUCCEEDED)
    asked: list[tuple[str, Any]] = []

    def note(_connection: Any, _cursor: Any, statement: str, parameters: Any, *_: Any) -> None:
        if "FROM actorjobs_runs" in statement:
            asked.append((statement, parameters))

    event.listen(Engine, "before_cursor_execute", note)
    try:
        for states in ((RunState.EXPIRED,), (RunState.EXPIRED, RunState.CANCELED), (RunState.QUEUED, RunState.RUNNING)):
            await store.runs.list(RunFilter(state=states), limit=5, cursor=None)
            await store.runs.count_by_state(RunFilter(state=states))
        await store.queues.list()
        await store.runs.summaries([], 5)
    finally:
        event.remove(Engine, "before_cursor_execute", note)
    assert len(asked) > 10
    async with store.engine.connect() as connection:
        for statement, parameters in asked:
            plan = (await connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {statement}", parameters)).mappings().all()
            steps = [str(row["detail"]) for row in plan]
            assert not [step for step in steps if step.startswith("SCAN actorjobs_runs") and "INDEX" not in step], steps
            if "state IN ('" in statement or "state = '" in statement:
                assert not [step for step in steps if "sqlite_autoindex" in step], (statement, steps)
