"""The rows of deferred runs. The server tests cover the deferral itself."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import orjson
import pytest

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.run import BLOCKED_UNTIL, Accepted
from actorjobs._model.unique_digest import DigestKind, UniqueDigest
from actorjobs._store.sql.new_rows import NewRun, envelope_to_row
from actorjobs._store.uniqueness.deferral import catch_up, defer, restore_timing
from tests.store.conformance.features.uniqueness import unique
from tests.store.conformance.support import later
from tests.store.databases import Stores

RULE = Unique(while_="queued")
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def test_deferred_run_is_blocked_without_its_key_partition_or_expiry() -> None:
    sent = unique(RULE, delay=5, expires_in=60, partition_key="5\x1forder\x1f\x02")
    original = envelope_to_row(sent)
    blocked, row = defer(NewRun(sent, original))
    assert (blocked.run_at, blocked.delay, blocked.expires_in, blocked.unique) == (BLOCKED_UNTIL, None, None, None)
    assert (row["expires_in"], row["partition_key"], row["order_key"]) == (None, "", original["order_key"])
    key_hash = UniqueDigest.parse(original["unique_digest"] or "").hash
    assert row["unique_digest"] == key_hash + DigestKind.DEFERRED + sent.id


@pytest.mark.parametrize(
    ("timing", "due_in"),
    [
        ({}, 0),
        ({"delay": 5}, 5),
        ({"run_at": later(NOON, 7)}, 7),
        ({"delay": 5, "run_at": later(NOON, 7)}, 7),
        ({"delay": 9, "run_at": later(NOON, 7)}, 9),
    ],
)
def test_deferred_run_gets_back_the_timing_of_its_dispatch(timing: dict[str, Any], due_in: float) -> None:
    sent = unique(RULE, expires_in=60, **timing)
    blocked, row = defer(NewRun(sent, envelope_to_row(sent)))
    stored = blocked.model_copy(update={"unique": orjson.loads(row["uniqueness_config"] or "")})
    restored = restore_timing(stored, NOON)
    assert (restored.run_at, restored.expires_in, restored.unique) == (later(NOON, due_in), 60, sent.unique)


def test_run_that_was_not_deferred_keeps_its_timing() -> None:
    sent = unique(RULE, delay=5)
    assert restore_timing(sent, NOON) == sent


@pytest.mark.parametrize(("due_in", "available_in", "is_pinned"), [(0, 5, True), (5, 5, True), (6, 6, False)])
def test_run_that_is_due_at_its_merge_keeps_its_position(due_in: float, available_in: float, is_pinned: bool) -> None:
    due = later(NOON, due_in)
    values = catch_up({"inserted_at": NOON, "available_at": due}, later(NOON, 5))
    assert values["available_at"] == later(NOON, available_in)
    assert (values["order_at"], values["order_inserted_at"]) == ((due, NOON) if is_pinned else (None, None))


async def test_sqlite_defers_nothing(stores: Stores, sqlite_url: str) -> None:
    store = await stores.open(sqlite_url)
    first = unique(RULE)
    async with store.engine.begin() as connection:
        results = await store.dispatches.insert_all([first, unique(RULE)], connection)
    assert results == [Accepted(run_id=first.id, existing=existing) for existing in (False, True)]
