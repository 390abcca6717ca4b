"""A filtered page reveals no hidden run."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from actorjobs._admin import runs
from actorjobs._model.run import Run
from actorjobs._store.reports import RunPage


async def load_page(ids: str, limit: int, *, searched: int = 100) -> tuple[str, str | None]:
    """Return the IDs and the cursor of a page in which only lowercase IDs are visible."""

    async def load(size: int, cursor: str | None) -> RunPage:
        start = 0 if cursor is None else ids.index(cursor) + 1
        part = ids[start : start + min(size, searched)]
        found: list[Any] = [SimpleNamespace(id=run_id) for run_id in part]
        return RunPage(runs=found, cursor=None if ids.endswith(part) else part[-1])

    async def keep(found: Sequence[Run]) -> Sequence[Run]:
        return [run for run in found if run.id.islower()]

    page = await runs.filter_page(load, keep, limit, None)
    return "".join(run.id for run in page), page.cursor


@pytest.mark.parametrize(
    ("ids", "expected"),
    [("abcd", ("ab", "b")), ("aBCDeFGh", ("ae", "e")), ("aBCDeFGH", ("ae", None)), ("ABCD", ("", None))],
)
async def test_page_is_filled_and_its_cursor_is_a_visible_run(ids: str, expected: tuple[str, str | None]) -> None:
    assert await load_page(ids, 2) == expected


async def test_partial_search_ends_the_page() -> None:
    assert await load_page("aBcde", 2, searched=2) == ("a", "B")


async def test_filling_stops_when_its_time_is_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "MAX_FILL_SECONDS", -1)
    assert await load_page("aBCde", 2) == ("a", "C")
