"""The rules of SQLite's statements that other databases implement differently, or not at all."""

from __future__ import annotations

import math

import pytest
from sqlalchemy import literal, select, text

from actorjobs._model.claims import ClaimRequest
from actorjobs._model.poison import POISON_CANDIDATE_THRESHOLD
from actorjobs._model.run import RunState
from actorjobs._store.backends.sqlite.dialect import SqliteDialect
from actorjobs._store.sql import scan_cursor
from actorjobs._store.sql.dialect import KeyRange
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.claim import ids
from tests.store.conformance.support import JOB, OWNER, QUEUE, envelope, insert_runs, later, take
from tests.store.support import execute, fetch, read_row, write_row

HOUR = 3600


@pytest.fixture
def every_url(sqlite_url: str) -> str:
    return sqlite_url


@pytest.fixture
def dialect(clock: VirtualClock) -> SqliteDialect:
    return SqliteDialect(clock)


@pytest.mark.parametrize(
    ("due_runs", "limit", "has_poison_candidate", "next_due"),
    [(0, 5, False, 60), (1, 5, False, 60), (1, 5, True, 0), (1, 1, False, 0), (2, 5, False, 0)],
)
async def test_only_a_lone_run_saves_the_next_claim(
    store: Store, due_runs: int, limit: int, has_poison_candidate: bool, next_due: float
) -> None:
    await insert_runs(store, envelope(delay=60), *(envelope() for _ in range(due_runs)))
    if has_poison_candidate:
        [candidate] = await insert_runs(store, envelope())
        await write_row(store, candidate, lost_attempts=POISON_CANDIDATE_THRESHOLD)
    request = ClaimRequest(queue=QUEUE, jobs={JOB: 1}, limit=limit, include_next_due=False)
    [result] = await store.attempts.claim_due([request], OWNER)
    assert (len(result.claims), result.next_due) == (due_runs, next_due)


async def test_claims_after_a_slow_scan_skip_only_what_was_scanned(
    store: Store, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_cursor, "SLOW_SECONDS", -1)
    monkeypatch.setattr(scan_cursor, "FULL_SCAN_INTERVAL", math.inf)
    start = clock.now()
    first, second = await insert_runs(store, envelope(delay=HOUR), envelope(delay=2 * HOUR))
    [other_queue] = await insert_runs(store, envelope(queue="other"))
    await clock.advance(4 * HOUR)

    async def commit_late(hours: float) -> None:
        [late] = await insert_runs(store, envelope())
        await write_row(store, late, available_at=later(start, hours * HOUR))

    assert ids(await take(store, limit=1)) == [first]
    await commit_late(0.5)
    assert ids(await take(store)) == [second]
    await commit_late(3)
    assert await take(store) == []
    assert ids(await take(store, queue="other")) == [other_queue]


async def test_corrupt_run_is_quarantined_and_the_other_runs_are_claimed(store: Store, foreign: Store) -> None:
    corrupt, intact, *untouched = await insert_runs(
        store, envelope(), envelope(), envelope(delay=60), envelope(queue="other")
    )
    untouched += await insert_runs(foreign, envelope())
    for run_id in (corrupt, *untouched):
        await write_row(store, run_id, failures="many")
    [claim] = await take(store)
    assert (claim.run_id, claim.attempt) == (intact, 1)
    row = await read_row(store, corrupt)
    assert (row.state, row.attempt) == (RunState.DEAD_LETTERED, 0)
    assert row.reason == "corrupt: the run cannot be claimed (TypeError)"
    assert [(await read_row(store, run_id)).finished_at for run_id in untouched] == [None] * 3


async def test_run_whose_claim_violates_a_constraint_is_quarantined(store: Store) -> None:
    rejected, intact = await insert_runs(store, envelope(priority=9), envelope())
    trigger = """CREATE TRIGGER reject BEFORE UPDATE ON actorjobs_runs
    WHEN new.state = 'running' AND new.priority = 9 BEGIN SELECT RAISE(ABORT, 'rejected'); END"""
    await execute(store, text(trigger))
    assert ids(await take(store)) == [intact]
    assert (await store.runs.get(rejected)).reason == "corrupt: the run cannot be claimed (IntegrityError)"


async def test_claim_error_that_no_run_has_caused_is_raised(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("The claim failed.")

    [intact] = await insert_runs(store, envelope())
    monkeypatch.setattr(SqliteDialect, "claim_due", fail)
    with pytest.raises(RuntimeError, match="The claim failed"):
        await take(store)
    assert (await store.runs.get(intact)).state is RunState.QUEUED


async def test_keys_are_found_within_one_namespace_tenant_and_job(
    store: Store, foreign: Store, dialect: SqliteDialect
) -> None:
    _, b, c, _, e = await insert_runs(store, *(envelope(tenant="acme", idempotency_key=key) for key in "abcde"))
    await insert_runs(store, envelope(idempotency_key="b"), envelope(tenant="acme", job="other", idempotency_key="b"))
    await insert_runs(foreign, envelope(tenant="acme", idempotency_key="b"))
    ranges = [KeyRange("acme", JOB, "b", "c"), KeyRange("acme", JOB, "e", "e")]
    found = await store._database.read(
        lambda connection: dialect.find_by_key(connection, "default", "idempotency_key", ranges, latest=False)
    )
    assert sorted(found) == [b, c, e]


async def test_text_functions_match_those_of_the_servers(store: Store, dialect: SqliteDialect) -> None:
    document = literal('{"a":{"text":"x","number":7,"yes":true,"no":false}}')
    expressions = [
        *(dialect.json_text(document, ["a", name]) for name in ("text", "number", "yes", "no", "missing")),
        dialect.json_text(literal("not JSON"), ["a"]),
        dialect.byte_length(literal("é🦆")),
        dialect.mentions(literal("A 100% Match"), "0% m"),
        dialect.mentions(literal("A 100 Match"), "0% m"),
    ]
    assert await fetch(store, select(*expressions)) == [("x", "7", "true", "false", None, None, 6, True, False)]
