"""The release, transfer, and replacement of unique keys, beyond the conformance suite."""

from __future__ import annotations

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.run import Accepted, Envelope, ErrorInfo, Outcome, RunState, new_id
from actorjobs._store.schema.tables import attempts
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs.errors import DuplicateRun
from tests.store.conformance.features.dependencies import after, unblock
from tests.store.conformance.features.uniqueness import NEW_TRACE, OLD_TRACE, PAYLOAD, dispatch_duplicate, unique
from tests.store.conformance.support import (
    JOB,
    cancel_run,
    claim_new_run,
    create_run_in,
    end,
    insert_runs,
    later,
    retry_run,
    take,
)
from tests.store.databases import Stores
from tests.store.support import (
    build_cipher,
    build_encrypting_cipher,
    end_with_journal,
    fetch,
    read_last_event,
    read_row,
    write_row,
)

REPLACE = Unique(("email",), on_conflict="replace")
CHANGED = PAYLOAD | {"n": 2}


def unique_after(dependency: str, rule: Unique, payload: object = PAYLOAD) -> Envelope:
    return after(dependency, unique=rule.to_json(), payload=payload)


# Overdue holders


async def test_waiting_run_loses_its_key_when_it_expires(store: Store, clock: VirtualClock) -> None:
    running = await claim_new_run(store, tenant="acme", payload=PAYLOAD, unique=Unique().to_json(), expires_in=60)
    [waiting] = await insert_runs(store, unique(expires_in=60))
    await clock.advance(59.999)
    assert await dispatch_duplicate(store, unique()) == waiting
    await clock.advance(0.001)
    await insert_runs(store, unique())
    assert await dispatch_duplicate(store, unique(tenant="acme")) == running.run_id


async def test_unfinished_run_loses_its_key_at_a_deadline_that_a_retry_restarts(
    stores: Stores, every_url: str, clock: VirtualClock
) -> None:
    @aj.job(JOB, deadline=60)
    async def durable(ctx: aj.DurableContext, email: str, n: int) -> None: ...

    store = await stores.open(every_url, clock=clock, cipher=build_cipher(get_definition(durable)))
    daily = Unique(period=86400)
    succeeded = await create_run_in(store, RunState.SUCCEEDED, payload=PAYLOAD, unique=daily.to_json())
    waiting, retried = await insert_runs(store, unique(), unique(tenant="retried"))
    await cancel_run(store, retried)
    await clock.advance(59)
    assert await dispatch_duplicate(store, unique()) == waiting
    await clock.advance(1)
    await insert_runs(store, unique())
    assert await dispatch_duplicate(store, unique(daily)) == succeeded.id
    await retry_run(store, retried, None, None)
    assert await dispatch_duplicate(store, unique(tenant="retried")) == retried


async def test_expired_run_is_replaced_instead_of_losing_its_key(store: Store, clock: VirtualClock) -> None:
    [first] = await insert_runs(store, unique(REPLACE, expires_in=60))
    await clock.advance(60)
    assert await dispatch_duplicate(store, unique(REPLACE)) == first
    run = await store.runs.get(first)
    assert (run.expires_at, run.unique_digest is not None) == (None, True)


# Replacements


async def test_replacement_keeps_the_batch_and_key_but_clears_progress(store: Store, clock: VirtualClock) -> None:
    batch = await store.batches.open(new_id(), "import")
    holder = unique(Unique(("email",)), batch=batch, is_intermediate=True, idempotency_key="k")
    [first] = await insert_runs(store, holder)
    now = clock.now()
    counters = {"failures": 1, "lost_attempts": 1, "forgiven_losses": 1}
    progress = {"order_at": now, "order_inserted_at": now, "root_traceparent": OLD_TRACE, "result": "1", "reason": "x"}
    await write_row(store, first, **counters, **progress)
    before = await read_row(store, first)
    await clock.advance(5)
    await store.dispatches.insert([unique(REPLACE, payload=CHANGED, dispatched_by="ann") for _ in range(2)])
    row = await read_row(store, first)
    for name in ("batch", "is_intermediate", "idempotency_key", "fingerprint", "unique_digest"):
        assert getattr(row, name) == getattr(before, name), name
    assert [getattr(row, name) for name in (*counters, *progress)] == [0] * len(counters) + [None] * len(progress)
    assert (row.seq, row.first_inserted_at) == (before.seq + 2, now)
    event, _, detail = await read_last_event(store, first)
    assert (event, detail["by"]) == ("replaced", "ann")


async def test_work_key_changes_only_with_the_arguments(store: Store) -> None:
    [first] = await insert_runs(store, unique(REPLACE))
    changes = [{"payload": CHANGED}, {"constructor_args": {"locale": "de"}}]
    fields: dict[str, object] = {}
    for change in changes:
        fields |= change
        changed = unique(REPLACE, **fields)
        for dispatch in (changed, unique(REPLACE, **fields)):
            await dispatch_duplicate(store, dispatch)
            assert (await read_row(store, first)).work_key == changed.id


async def test_errors_and_logs_are_withheld_only_if_the_payload_changes(store: Store) -> None:
    [first] = await insert_runs(store, unique(REPLACE, traceparent=OLD_TRACE))
    [claim] = await take(store)
    error = ErrorInfo(name="ValueError", message="secret")
    await end(store, claim, Outcome.FAILED, error=error, log='["secret"]')
    [claim] = await take(store)
    await end(store, claim, Outcome.SNOOZED, log='["secret"]', traceparent=NEW_TRACE)
    before = await store.runs.attempts(first)
    await dispatch_duplicate(store, unique(REPLACE))
    assert str(await fetch(store, attempts.select())).count("secret") == 3
    await dispatch_duplicate(store, unique(REPLACE, payload=CHANGED))
    assert "secret" not in str(await fetch(store, attempts.select()))
    assert [error.name for error in (await store.runs.get(first)).errors] == ["ValueError"]
    assert [attempt.trace_id for attempt in await store.runs.attempts(first)] == [item.trace_id for item in before]


async def test_replacement_is_encrypted_for_the_run_that_it_overwrites(stores: Stores, every_url: str) -> None:
    store = await stores.open(every_url, cipher=build_encrypting_cipher())
    [first] = await insert_runs(store, unique(REPLACE))
    await dispatch_duplicate(store, unique(REPLACE, payload=CHANGED))
    assert "example.org" not in (await read_row(store, first)).payload
    assert (await store.runs.get(first)).payload == CHANGED


async def test_max_wait_caps_the_due_time_but_never_moves_it_into_the_past(store: Store, clock: VirtualClock) -> None:
    rule = Unique(("email",), on_conflict="replace", max_wait=20)
    start = clock.now()
    [first] = await insert_runs(store, unique(rule, delay=10))
    for due in (18, 20, 24):
        await clock.advance(8)
        await dispatch_duplicate(store, unique(rule, delay=10))
        assert (await store.runs.get(first)).available_at == later(start, due)


async def test_run_with_a_journal_is_not_replaced(store: Store) -> None:
    claim = await end_with_journal(store, Outcome.SNOOZED, payload=PAYLOAD, unique=REPLACE.to_json())
    results = await store.dispatches.insert([unique(REPLACE, payload=CHANGED)])
    assert results == [Accepted(run_id=claim.run_id, existing=True)]
    assert (await store.runs.get(claim.run_id)).payload == PAYLOAD


# Stored runs that acquire their keys


async def test_retried_runs_compete_for_a_key_only_within_their_tenant_and_job(store: Store) -> None:
    run_ids: list[str] = []
    for tenant, job in ((None, JOB), ("acme", JOB), (None, "suite:other"), (None, JOB)):
        run_ids += await insert_runs(store, unique(tenant=tenant, job=job))
        await cancel_run(store, run_ids[-1])
    *reopened, error = await store.retries.reopen_many(run_ids, None, None)
    assert reopened == list(await store.runs.get_each(run_ids[:3]))
    assert isinstance(error, DuplicateRun)
    assert error.run_id == run_ids[0]


async def test_first_unblocked_duplicate_takes_the_key_and_the_dependents_of_the_others(store: Store) -> None:
    dependency = await claim_new_run(store)
    [first] = await insert_runs(store, unique_after(dependency.run_id, Unique()))
    [second] = await insert_runs(store, unique_after(dependency.run_id, Unique()))
    [dependent] = await insert_runs(store, after(second))
    await end(store, dependency)
    result = await unblock(store, dependency.run_id)
    assert [attempt.run_id for attempt in result.due] == [first]
    assert [(summary.run_id, summary.state) for summary in result.canceled] == [(second, RunState.CANCELED)]
    assert (await store.runs.get(second)).reason == f"duplicate of run {first}, which does the work instead"
    assert await store.graph.list_dependents(first) == [dependent]
    assert await dispatch_duplicate(store, unique()) == first
    assert [claim.run_id for claim in await take(store)] == [first]


async def test_unblocked_duplicates_compete_in_the_order_of_their_dispatches(store: Store, clock: VirtualClock) -> None:
    dependency = await claim_new_run(store)
    # An envelope gets its ID when it is built, so these IDs are not in the order of the dispatches.
    third, first, second = (unique_after(dependency.run_id, REPLACE, PAYLOAD | {"n": n}) for n in (3, 1, 2))
    await insert_runs(store, first)
    await clock.advance(1)
    await insert_runs(store, second, third)
    await end(store, dependency)
    assert [attempt.run_id for attempt in (await unblock(store, dependency.run_id)).due] == [first.id]
    assert (await store.runs.get(first.id)).payload["n"] == 3


async def test_unblocked_run_replaces_only_a_waiting_duplicate_and_only_on_request(store: Store) -> None:
    dependency = await claim_new_run(store)
    rules = {"running": REPLACE, "replaced": REPLACE, "kept": Unique(("email",))}
    holders = await insert_runs(
        store, *(unique(rule, payload={"email": email, "n": 1}) for email, rule in rules.items())
    )
    await write_row(store, holders[0], state="running")
    for email, rule in rules.items():
        await insert_runs(store, unique_after(dependency.run_id, rule, {"email": email, "n": 2}))
    await end(store, dependency)
    assert len((await unblock(store, dependency.run_id)).canceled) == 3
    assert [run.payload["n"] for run in await store.runs.get_each(holders)] == [1, 2, 1]


async def test_unblocked_run_takes_the_key_of_an_expired_run(store: Store, clock: VirtualClock) -> None:
    dependency = await claim_new_run(store)
    await insert_runs(store, unique(expires_in=60))
    [link] = await insert_runs(store, unique_after(dependency.run_id, Unique()))
    await end(store, dependency)
    await clock.advance(60)
    await unblock(store, dependency.run_id)
    assert await dispatch_duplicate(store, unique()) == link


async def test_unblocked_run_takes_the_key_of_its_merged_payload_in_the_current_period(
    store: Store, clock: VirtualClock
) -> None:
    rule = Unique(period=3600)
    dependency = await claim_new_run(store)
    link = after(dependency.run_id, input_fields=("n",), unique=rule.to_json(), payload={"email": PAYLOAD["email"]})
    await insert_runs(store, link)
    await end(store, dependency, result='{"n":2}')
    await clock.advance(3600)
    await unblock(store, dependency.run_id)
    assert await dispatch_duplicate(store, unique(rule, payload=CHANGED)) == link.id
