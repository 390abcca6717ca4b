"""The rows of deferred runs. The server tests cover the deferral itself."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import orjson
import pytest

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.run import BLOCKED_UNTIL, Accepted
from actorjobs._model.unique_digest import DigestKind, UniqueDigest
from actorjobs._store.lifecycle.deferral import defer, restore_timing
from actorjobs._store.sql.new_rows import NewRun, envelope_to_row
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
    assert (row["expires_in"], row["partition_key"], row["order_key"], row["order_rank"]) == (None, "", None, None)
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


async def test_sqlite_defers_nothing(stores: Stores, sqlite_url: str) -> None:
    store = await stores.opened(sqlite_url)
    first = unique(RULE)
    async with store.engine.begin() as connection:
        results = await store.dispatches.insert_all([first, unique(RULE)], connection)
    assert results == [Accepted(run_id=first.id, existing=existing) for existing in (False, True)]
