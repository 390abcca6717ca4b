"""The management of batches, and the matching of the runs that an earlier attempt added."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin.batches import _is_duplicate, _matches_envelope, _would_deduplicate
from actorjobs._model.run import After, RunState
from tests.conftest import MakeRuntime
from tests.store.conformance.support import envelope, run_id

UNIQUE = aj.Unique().to_json()


@aj.job("test:part")
async def part(n: int = 0) -> None: ...


class DenyOne:
    """A policy that denies one action on the batches of acme."""

    action: str | None = None

    def allows(self, access: aj.types.Access) -> bool:
        return (access.action, access.resource, access.tenant) != (self.action, "batch", "acme")


async def test_changes_are_authorized_audited_and_reach_nested_batches(make_runtime: MakeRuntime) -> None:
    policy = DenyOne()
    async with make_runtime(part, clock=aj.VirtualClock(), policy=policy) as runtime:
        with suppress(LookupError):
            async with runtime.batch("outer", tenant="acme") as outer:
                async with outer.batch("inner", key="today") as inner:
                    member = await inner.dispatch(part.options(delay=60))
                raise LookupError
        dependent = await part.options(after=[outer.id]).dispatch()
        api = runtime.batches
        for policy.action, call in (
            ("read", api.get),
            ("cancel", api.seal),
            ("cancel", api.cancel),
            ("retry", api.retry),
        ):
            with pytest.raises(aj.errors.PolicyDenied):
                await call(outer.id)
        policy.action = "read"
        assert await api.list() == []
        with pytest.raises(aj.errors.PolicyDenied):
            await anext(api.events(outer.id))
        policy.action = None
        for options in ({"name": "inner"}, {"limit": 1}):
            assert [(info.id, info.key, info.tenant) for info in await api.list(**options)] == [
                (inner.id, "today", "acme")
            ]
        assert [info.id for info in await api.list(cursor=inner.id)] == [outer.id]
        assert (await api.seal(outer.id)).sealed_at is not None
        await api.cancel(outer.id, reason="wrong file")
        runs = [await runtime.runs.get(handle.id) for handle in (member, dependent)]
        assert [run.reason for run in runs] == [
            "wrong file",
            f"it waited for {outer.id}, which was canceled: wrong file",
        ]
        await api.retry(outer.id, reason="fixed")
        assert "canceled" not in [(await runtime.runs.get(run.id)).state for run in runs]
        entries = [(entry.action, entry.target, entry.reason, entry.tenant) for entry in await runtime.audit.list()]
        changes = ("retry", "fixed"), ("cancel", "wrong file"), ("seal", None)
        assert entries == [(action, f"batch {outer.id}", reason, "acme") for action, reason in changes]


@pytest.mark.parametrize(
    ("fields", "is_match", "is_duplicate"),
    [
        ({}, True, True),
        ({"tenant": "acme"}, True, True),
        ({"unique": None}, True, False),
        ({"tenant": "globex"}, False, False),
        ({"job": "other"}, False, False),
        ({"payload": {"n": 2}}, False, False),
        ({"constructor_args": {"region": "eu"}}, False, False),
        ({"payload": {}, "after": [After(id=run_id())]}, False, False),
        ({"payload": None, "after": [After(id=run_id(), input_fields=())]}, True, False),
        ({"payload": {"n": 1}, "after": [After(id=run_id(), input_fields=())]}, True, False),
        ({"payload": {"n": 2}, "after": [After(id=run_id(), input_fields=())]}, False, False),
    ],
)
def test_earlier_run_matches_the_same_job_tenant_and_arguments(
    fields: dict[str, Any], is_match: bool, is_duplicate: bool
) -> None:
    store = SimpleNamespace(cipher=SimpleNamespace(jobs={}))
    earlier, new = envelope(tenant="acme"), envelope(**{"unique": UNIQUE, **fields})
    assert (_matches_envelope(store, earlier, new), _is_duplicate(earlier, new)) == (is_match, is_duplicate)


@pytest.mark.parametrize(
    ("fields", "state", "expected"),
    [
        ({"idempotency_key": "key"}, RunState.SUCCEEDED, True),
        ({"idempotency_key": "key", "unique": UNIQUE}, RunState.SUCCEEDED, True),
        ({"unique": UNIQUE}, RunState.SUCCEEDED, False),
        ({"unique": UNIQUE}, RunState.QUEUED, True),
        ({"unique": UNIQUE | {"period": 60.0}}, RunState.SUCCEEDED, True),
        ({"unique": UNIQUE | {"on_conflict": "replace"}}, RunState.QUEUED, False),
    ],
)
def test_repeat_is_skipped_only_if_its_key_is_still_held(
    fields: dict[str, Any], state: RunState, expected: bool
) -> None:
    assert _would_deduplicate(SimpleNamespace(state=state), envelope(**fields)) is expected
