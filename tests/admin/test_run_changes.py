"""The authorization, events, and audit entries of single and bulk changes to runs."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin.command import including_only
from actorjobs._model.run import Observation, Outcome, RunState
from tests.store.conformance.features.dependencies import after, unblock
from tests.store.conformance.support import JOB, cancel_run, claim_new_run, create_run_in, envelope, insert_runs, later
from tests.store.recovery.test_children import fail_because_of
from tests.store.support import end_with_journal

LARGE = "x" * 400_000


@aj.job(JOB)
async def work(n: int, text: str = "") -> None: ...


class ProtectsSecond:
    """A policy that decides by the payload."""

    def allows(self, access: aj.types.Access) -> bool:
        return access.action == "read" or access.run is None or (access.run.payload or {}).get("n") != 2


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("action", "state", "event", "expected"),
    [
        ("cancel", RunState.RETRYING, "canceled", RunState.CANCELED),
        ("retry", RunState.DEAD_LETTERED, "reopened", RunState.QUEUED),
        ("reschedule", RunState.RETRYING, "rescheduled", RunState.RETRYING),
        ("replay", RunState.DEAD_LETTERED, "accepted", RunState.DEAD_LETTERED),
    ],
)
async def test_change_is_authorized_observed_and_audited(
    sqlite_url: str, action: str, state: RunState, event: str, expected: RunState
) -> None:
    seen: list[Observation] = []
    clock = aj.VirtualClock()
    due = later(clock.now(), 500)
    reason = None if action == "reschedule" else "outage"
    options: dict[str, Any] = {"reason": reason} if reason else {"run_at": due}
    if action == "replay":
        options["delay"] = 500
    runtime = aj.Runtime(store=sqlite_url, jobs=[work], clock=clock, policy=ProtectsSecond(), observers=[seen.append])
    async with runtime.client():
        store = runtime._session.store
        single = await create_run_in(store, state, tenant="acme")
        bulk = await create_run_in(store, state, tenant="acme", tags=["bulk"])
        denied = await create_run_in(store, state, tenant="acme", tags=["bulk"], payload={"n": 2, "text": LARGE})
        with aj.acting_as("ann"):
            with pytest.raises(aj.errors.PolicyDenied):
                await getattr(runtime.runs, action)(denied.id, **options)
            await getattr(runtime.runs, action)(single.id, force=True, **options)
            await getattr(runtime.runs, f"{action}_many")(tenant="acme", tag="bulk", **options)
        assert await runtime.runs.get(denied.id) == denied
        changed = [await runtime.runs.get(run.id) for run in (single, bulk)]
        assert [run.state for run in changed] == [expected] * 2
        if action == "replay":
            changed = [await runtime.runs.get(run.replayed_as or "") for run in changed]
            assert [run.meta["replay_reason"] for run in changed] == [reason] * 2
        if action in ("replay", "reschedule"):
            assert [run.available_at for run in changed] == [due] * 2
        entries = [entry async for entry in runtime.audit.export()]
    observed = [change for change in seen if change.event == event]
    assert [change.run_id for change in observed] == [run.id for run in changed]
    if action != "replay":
        assert [(change.detail["by"], change.detail.get("reason")) for change in observed] == [("ann", reason)] * 2
    assert [(entry.action, entry.reason, entry.runs, entry.tenant) for entry in entries] == [
        (action, reason, 1, "acme"),
        (action, reason, None, "acme"),
        (f"{action} details", reason, 1, "acme"),
        (f"{action} finished", None, 1, "acme"),
    ]
    assert [entry.target.endswith(" by force") for entry in entries] == [True, False, False, False]


async def test_policy_sees_the_large_payload_of_a_child(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[work], policy=ProtectsSecond()).client() as runtime:
        store = runtime._session.store
        parent = await create_run_in(store, RunState.QUEUED)
        child = await create_run_in(store, RunState.QUEUED, parent=parent.id, payload={"n": 2, "text": LARGE})
        with pytest.raises(aj.errors.PolicyDenied):
            await runtime.runs.cancel(parent.id, children=True)
        assert await store.runs.states([parent.id, child.id]) == dict.fromkeys([parent.id, child.id], RunState.QUEUED)
        assert (await runtime.runs.cancel(parent.id)).state is RunState.CANCELED
        assert await runtime.runs.get(child.id) == child


async def test_policy_sees_the_large_payload_of_a_canceled_dependent(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[work], policy=ProtectsSecond()).client() as runtime:
        store = runtime._session.store
        first = await create_run_in(store, RunState.CANCELED)
        ids = await insert_runs(store, *(after(first.id, payload={"n": n, "text": LARGE}) for n in (1, 2)))
        await unblock(store, first.id)
        assert await store.runs.states(ids) == dict.fromkeys(ids, RunState.CANCELED)
        await runtime.runs.cancel_many(job=JOB)
        await runtime.runs.retry(first.id)
        assert [(await runtime.runs.get(run_id)).state for run_id in ids] == [RunState.CANCELED, RunState.SCHEDULED]


async def test_policy_sees_the_large_payload_of_an_included_child(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[work], policy=ProtectsSecond()).client() as runtime:
        store = runtime._session.store
        parent = await end_with_journal(store, Outcome.FAILED)
        ids = await insert_runs(
            store, *(envelope(parent=parent.run_id, payload={"n": n, "text": LARGE}) for n in (1, 2))
        )
        for run_id in (*ids, parent.run_id):
            await cancel_run(store, run_id, force=True)
        await runtime.runs.retry_many(state="canceled", force=True)
        assert [(await runtime.runs.get(run_id)).state for run_id in ids] == [RunState.QUEUED, RunState.CANCELED]


async def test_retry_includes_a_child_only_within_the_scope(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[work]).client() as runtime:
        store = runtime._session.store
        parent = await claim_new_run(store)
        child = await create_run_in(store, RunState.DEAD_LETTERED, parent=parent.run_id, tenant="acme")
        await fail_because_of(store, parent, child.id)
        with including_only(lambda run: run.tenant != "acme"), pytest.raises(aj.errors.RunStateConflict):
            await runtime.runs.retry(parent.run_id)
        assert (await runtime.runs.get(child.id)).state is RunState.DEAD_LETTERED
        with including_only(lambda run: run.tenant == "acme"):
            await runtime.runs.retry(parent.run_id)
        assert (await runtime.runs.get(child.id)).state is RunState.QUEUED


async def test_dry_run_warns_of_compensation_only_if_it_can_happen(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[work]).client() as runtime:

        async def warns(*, force: bool) -> bool:
            result = await runtime.runs.cancel_many(job=JOB, dry_run=True, force=force)
            return "compensate" in result.notes[0]

        await create_run_in(runtime._session.store, RunState.DEAD_LETTERED)
        assert not await warns(force=False)
        await end_with_journal(runtime._session.store, Outcome.FAILED)
        assert await warns(force=False)
        assert not await warns(force=True)


async def test_cancellation_follows_a_concurrent_replay(sqlite_url: str) -> None:
    class ReplaysMeanwhile:
        async def allows(self, access: aj.types.Access) -> bool:
            if access.action == "cancel" and not replays:
                replays.append(await runtime.runs.replay(dead.id))
            return True

    replays: list[aj.RunHandle[Any]] = []
    async with aj.Runtime(store=sqlite_url, jobs=[work], policy=ReplaysMeanwhile()).client() as runtime:
        dead = await create_run_in(runtime._session.store, RunState.DEAD_LETTERED)
        canceled = await runtime.runs.cancel(dead.id)
    assert (canceled.id, canceled.state) == (replays[0].id, RunState.CANCELED)
