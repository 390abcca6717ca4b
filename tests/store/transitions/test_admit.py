"""The resolution of dispatches that have keys or repeat other runs."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import count
from typing import Any

import pytest

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.durable import EffectKey
from actorjobs._model.run import Accepted, Envelope, Outcome, RunState
from actorjobs._store.recovery.replays import ReplayRefused
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs.errors import ActorJobsError, DuplicateRun, IdempotencyConflict, NewerKeyHolder, RunStateConflict
from tests.store.conformance.features.dependencies import after
from tests.store.conformance.features.uniqueness import PAYLOAD, unique
from tests.store.conformance.support import cancel_run, claim_new_run, create_run_in, end, envelope, insert_runs
from tests.store.databases import Stores
from tests.store.support import (
    build_cipher,
    build_encrypting_cipher,
    define,
    fail_with_compensation,
    read_last_event,
    read_row,
    record_step,
    write_row,
)


def existing(run_id: str) -> Accepted:
    return Accepted(run_id=run_id, existing=True)


async def test_duplicate_resolves_to_its_own_holder_and_not_to_a_similar_new_run(store: Store) -> None:
    scopes: list[dict[str, Any]] = [{"tenant": "acme"}, {"job": "suite:other"}, {"idempotency_key": "other"}]
    options = [{"idempotency_key": "k", **scope} for scope in scopes]
    holders = await insert_runs(store, *(envelope(**fields) for fields in options), unique(payload="old"))
    duplicates = [*(envelope(**fields) for fields in options), unique(payload="old")]
    results = await store.dispatches.insert([envelope(idempotency_key="k"), unique(payload="new"), *duplicates])
    assert results[2:] == [existing(holder) for holder in holders]


async def test_on_conflict_applies_to_a_duplicate_in_the_same_group(store: Store) -> None:
    strict = [unique(Unique(on_conflict="raise"), job="suite:strict") for _ in range(2)]
    replacing = [unique(Unique(on_conflict="replace")) for _ in range(2)]
    _, error, _, result = await store.dispatches.insert([*strict, *replacing])
    assert isinstance(error, DuplicateRun)
    assert result == Accepted(run_id=replacing[0].id, existing=True, replaced=True)


async def test_repeated_envelope_resolves_to_its_own_run_before_any_key(store: Store) -> None:
    strict = unique(Unique(on_conflict="raise"))
    await insert_runs(store, strict)
    failed = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    repeats = [strict, envelope(id=failed.id, idempotency_key="k")]
    assert await store.dispatches.insert(repeats) == [existing(strict.id), existing(failed.id)]
    assert await store.runs.get(failed.id) == failed


async def test_first_dispatch_of_a_group_takes_the_key_of_a_failed_run(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    first = envelope(idempotency_key="k")
    results = await store.dispatches.insert([first, envelope(idempotency_key="k")])
    assert results == [Accepted(run_id=first.id, existing=False), existing(first.id)]
    row = await read_row(store, failed.id)
    assert (row.idempotency_key, row.replayed_as) == (None, first.id)
    assert await read_last_event(store, failed.id) == ("key_released", RunState.DEAD_LETTERED, {"to": first.id})


async def test_failed_run_with_a_journal_keeps_its_key_unless_a_new_run_is_requested(store: Store) -> None:
    failed = await claim_new_run(store, idempotency_key="k")
    await record_step(store, failed, state="failed")
    await end(store, failed, Outcome.FAILED, permanent=True)
    assert await store.dispatches.insert([envelope(idempotency_key="k")]) == [existing(failed.run_id)]
    await insert_runs(store, envelope(idempotency_key="k", on_failed_key="new"))


async def test_rejected_dispatch_restores_the_key(store: Store) -> None:
    rule = Unique(on_conflict="raise")
    failed = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    before = await read_row(store, failed.id), await store.runs.history(failed.id)
    await insert_runs(store, unique(rule))
    await store.dispatches.insert([unique(rule, idempotency_key="k")])
    assert (await read_row(store, failed.id), await store.runs.history(failed.id)) == before


async def test_dispatch_that_joins_a_duplicate_gives_the_failed_run_no_successor(store: Store) -> None:
    failed = await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    [duplicate] = await insert_runs(store, unique())
    assert await store.dispatches.insert([unique(idempotency_key="k")]) == [existing(duplicate)]
    assert (await store.runs.get(failed.id)).replayed_as is None


async def test_conflict_with_a_version_that_this_process_lacks_is_distinguished(stores: Stores, every_url: str) -> None:
    store = await stores.open(every_url, cipher=build_cipher(define()))
    await insert_runs(store, envelope(idempotency_key="current"), envelope(idempotency_key="newer", version=2))
    errors = await store.dispatches.insert(
        [envelope(idempotency_key=key, payload={"n": 2}) for key in ("current", "newer")]
    )
    assert [type(error) for error in errors] == [IdempotencyConflict, NewerKeyHolder]
    assert "a different payload" in str(errors[0])
    assert "the newer version 2" in str(errors[1])


async def test_holder_that_cannot_be_decrypted_is_no_conflict(stores: Stores, store: Store, every_url: str) -> None:
    await insert_runs(await stores.open(every_url, cipher=build_encrypting_cipher()), envelope(idempotency_key="k"))
    [error] = await store.dispatches.insert([envelope(idempotency_key="k")])
    assert isinstance(error, ActorJobsError)
    assert not isinstance(error, IdempotencyConflict)


async def test_only_a_replay_repeats_a_compensated_run_and_it_gets_a_new_work_key(store: Store) -> None:
    failed = await fail_with_compensation(store, idempotency_key="k")
    [error] = await store.dispatches.insert([envelope(idempotency_key="k", on_failed_key="new")])
    assert isinstance(error, ReplayRefused)
    [replay] = await insert_runs(store, await store.runs.envelope(failed.run_id))
    assert (await read_row(store, replay)).work_key not in (None, failed.work_key)


async def test_replay_of_a_compensated_run_renews_the_key_of_the_duplicate_that_it_replaces(store: Store) -> None:
    failed = await fail_with_compensation(store)
    rule = Unique(while_="queued", on_conflict="replace")
    [duplicate] = await insert_runs(store, unique(rule))
    key = (await read_row(store, duplicate)).work_key
    results = await store.dispatches.insert([unique(rule, replay_of=failed.run_id)])
    assert results == [Accepted(run_id=duplicate, existing=True, replaced=True)]
    assert (await read_row(store, duplicate)).work_key not in (None, key, failed.work_key)


async def test_run_with_an_unfinished_compensation_cannot_be_replayed(store: Store) -> None:
    failed = await fail_with_compensation(store, "pending")
    [error] = await store.dispatches.insert([envelope(replay_of=failed.run_id)])
    assert isinstance(error, ReplayRefused)


async def test_insert_that_waits_for_a_freed_key_keeps_its_position(
    store: Store, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_run_in(store, RunState.DEAD_LETTERED, idempotency_key="k")
    start = clock.now()
    ticks = count()

    def tick() -> datetime:
        return start + timedelta(seconds=next(ticks))

    monkeypatch.setattr(clock, "now", tick)
    new = await insert_runs(store, envelope(idempotency_key="k"), envelope(), envelope(delay=60))
    retried, plain, delayed = await store.runs.get_each(new)
    assert retried.inserted_at == retried.available_at == plain.inserted_at == plain.available_at
    assert delayed.available_at == delayed.inserted_at + timedelta(seconds=60)


async def test_chain_cannot_join_a_link_of_another_chain_with_its_key(store: Store) -> None:
    def build_chain(first_job: str) -> list[Envelope]:
        first = envelope(job=first_job, idempotency_key="k")
        return [first, after(first.id, idempotency_key="k/2", unique=Unique().to_json())]

    first, second = await store.dispatches.insert_all(build_chain("suite:first"))
    with pytest.raises(IdempotencyConflict, match="another chain"):
        await store.dispatches.insert_all(build_chain("suite:other"))
    await cancel_run(store, first.run_id)
    successor, link = await store.dispatches.insert_all(build_chain("suite:first"))
    assert (successor.existing, link) == (False, existing(second.run_id))


async def test_repeated_step_resolves_to_its_earlier_dispatch_or_fails_if_that_is_newer(
    stores: Stores, every_url: str
) -> None:
    store = await stores.open(every_url, cipher=build_cipher(define()))
    [parent] = await insert_runs(store, envelope())

    def dispatch_from_step(step: str, digest: str, **fields: Any) -> Envelope:
        return envelope(parent=parent, idempotency_key=str(EffectKey(parent, step, digest, "1")), **fields)

    await write_row(store, parent, attempt=1)
    same_id = dispatch_from_step("newer", "stored", payload={"n": 5})
    earlier, _, _, duplicate = await insert_runs(
        store, dispatch_from_step("same", "old"), dispatch_from_step("newer", "old", version=2), same_id, unique()
    )
    await write_row(store, parent, attempt=2)
    assert await store.dispatches.insert([dispatch_from_step("same", "new")]) == [existing(earlier)]
    error, *results = await store.dispatches.insert(
        [
            dispatch_from_step("newer", "new", payload={"n": 6}),
            dispatch_from_step("newer", "new", payload={"n": 6}, id=same_id.id),
            dispatch_from_step("newer", "new", payload=PAYLOAD, unique=Unique().to_json()),
        ]
    )
    assert isinstance(error, RunStateConflict)
    assert results == [existing(same_id.id), existing(duplicate)]
