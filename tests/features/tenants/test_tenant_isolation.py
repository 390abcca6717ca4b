"""Every public operation under `TenantIsolation` and the default rule, for each kind of caller."""

from __future__ import annotations

import asyncio
import inspect
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine

import actorjobs as aj
from actorjobs import admin
from actorjobs._jobs.tenant import is_anonymous, request_tenant
from actorjobs._model.run import shorten_id
from actorjobs.errors import PolicyDenied
from tests.conftest import MakeRuntime
from tests.features.isolated_jobs import read_as_in_child
from tests.support.waiting import becomes

OWNERS = (None, "acme", "globex")
EMAIL = "ada@example.org"
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)

_numbers = count()


@aj.job("isolation:work", retries=0)
async def work(ctx: aj.DurableContext, email: str = EMAIL) -> None:
    if email == "invalid":
        raise aj.Fail("The address is invalid.")


def acting(caller: str) -> AbstractContextManager[None]:
    if caller == "operator":
        return nullcontext()
    return request_tenant(None if caller == "anonymous" else caller)


def dump(url: str) -> list[str]:
    with closing(sqlite3.connect(url.removeprefix("sqlite:///"))) as connection:
        return list(connection.iterdump())


@dataclass
class Owned:
    """A waiting run, a canceled run, an open batch, and a schedule of one owner."""

    runtime: aj.Runtime
    owner: str | None
    waiting: str
    finished: str
    batch: aj.types.Batch
    schedule: aj.Schedule
    envelope: aj.Envelope
    key: aj.types.RunKey

    @classmethod
    async def create(cls, runtime: aj.Runtime, owner: str | None) -> Owned:
        name = f"name-{next(_numbers)}"
        with aj.tenant(owner):
            waiting = await work.options(idempotency_key=name).dispatch()
            finished = await work.dispatch()
            await finished.cancel()
            with suppress(InterruptedError):
                async with runtime.batch(name, key=name) as batch:
                    await batch.dispatch(work)
                    raise InterruptedError
            schedule = aj.Schedule(name, job=work, cron="0 7 * * *")
            await runtime.schedules.put(schedule)
            return cls(runtime, owner, waiting.id, finished.id, batch, schedule, work.envelope(), work.key(name))


async def first(items: AsyncIterator[Any]) -> Any:
    try:
        return await anext(items, None)
    finally:
        await items.aclose()  # type: ignore[attr-defined]


async def collect(items: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in items]


async def enter(manager: Any) -> None:
    async with manager:
        pass


async def read_result(handle: aj.RunHandle[Any]) -> None:
    with suppress(aj.RunFailed, aj.RunCanceled):
        await handle.result()


Operation = Callable[[aj.Runtime, Owned], Awaitable[Any]]

OPEN_TO_ANONYMOUS: dict[str, Operation] = {
    "Runtime.dispatch": lambda api, it: api.dispatch(it.envelope),
    "Runtime.dispatch (sync)": lambda api, it: asyncio.to_thread(api.run_sync, lambda: api.dispatch(it.envelope)),
    "Runtime.dispatch (after a run)": lambda api, it: work.options(after=it.waiting).dispatch(),
    "Runtime.dispatch_many": lambda api, it: api.dispatch_many([it.envelope]),
    "Runtime.perform_envelope": lambda api, it: api.perform_envelope(it.envelope),
    "Runs.get": lambda api, it: api.runs.get(it.waiting),
    "Runs.attempts": lambda api, it: api.runs.attempts(it.waiting),
    "Runs.current": lambda api, it: api.runs.current(it.waiting),
    "Runs.explain": lambda api, it: api.runs.explain(it.waiting),
    "Runs.history": lambda api, it: api.runs.history(it.waiting),
    "Runs.logs": lambda api, it: api.runs.logs(it.waiting),
    "Runs.messages": lambda api, it: api.runs.messages(it.waiting),
    "Runs.progress": lambda api, it: api.runs.progress(it.waiting),
    "Runs.steps": lambda api, it: api.runs.steps(it.waiting),
    "Runs.wait": lambda api, it: api.runs.wait(it.finished),
    "Runs.events": lambda api, it: collect(api.runs.events(it.finished)),
    "Runs.read_stream": lambda api, it: collect(api.runs.read_stream(it.finished)),
    "RunHandle.run": lambda api, it: work.handle(it.waiting).run(),
    "RunHandle.current": lambda api, it: work.handle(it.waiting).current(),
    "RunHandle.progress": lambda api, it: work.handle(it.waiting).progress(),
    "RunHandle.result": lambda api, it: read_result(work.handle(it.finished)),
    "RunHandle.events": lambda api, it: collect(work.handle(it.finished).events()),
    "RunHandle.read_stream": lambda api, it: collect(work.handle(it.finished).read_stream()),
}
"""The operations on one owner's data that an anonymous request may apply if there is no owner."""

OWNER_ONLY: dict[str, Operation] = {
    "Runtime.batch": lambda api, it: enter(api.batch(it.schedule.name, key=it.schedule.name, tenant=it.owner)),
    "Runtime.dispatch (after a batch)": lambda api, it: work.options(after=it.batch).dispatch(),
    "Runs.cancel": lambda api, it: api.runs.cancel(it.waiting),
    "Runs.delete": lambda api, it: api.runs.delete(it.finished),
    "Runs.replay": lambda api, it: api.runs.replay(it.finished),
    "Runs.reschedule": lambda api, it: api.runs.reschedule(it.waiting, datetime.now(UTC) + timedelta(hours=1)),
    "Runs.retry": lambda api, it: api.runs.retry(it.finished),
    "Runs.retry_many (batch)": lambda api, it: api.runs.retry_many(batch=it.batch.id),
    "Runs.send": lambda api, it: api.runs.send(it.waiting, "paid"),
    "Runs.send (key)": lambda api, it: api.runs.send(it.key, "paid"),
    "Runs.send (future run)": lambda api, it: api.runs.send(replace(it.key, key="later"), "paid"),
    "Runs.send_sync": lambda api, it: asyncio.to_thread(api.runs.send_sync, it.waiting, "paid"),
    "RunHandle.cancel": lambda api, it: work.handle(it.waiting).cancel(),
    "RunHandle.replay": lambda api, it: work.handle(it.finished).replay(),
    "Batch.batch": lambda api, it: enter(it.batch.batch("nested")),
    "Batch.dispatch": lambda api, it: it.batch.dispatch(work),
    "Batch.dispatch_many": lambda api, it: it.batch.dispatch_many([work.envelope()]),
    "Batch.dispatch_sync": lambda api, it: asyncio.to_thread(it.batch.dispatch_sync, work),
    "Batch.progress": lambda api, it: it.batch.progress(),
    "Batch.runs": lambda api, it: collect(it.batch.runs()),
    "Batches.cancel": lambda api, it: api.batches.cancel(it.batch.id),
    "Batches.events": lambda api, it: first(api.batches.events(it.batch.id)),
    "Batches.get": lambda api, it: api.batches.get(it.batch.id),
    "Batches.retry": lambda api, it: api.batches.retry(it.batch.id),
    "Batches.seal": lambda api, it: api.batches.seal(it.batch.id),
    "Schedules.delete": lambda api, it: api.schedules.delete(it.schedule.name),
    "Schedules.get": lambda api, it: api.schedules.get(it.schedule.name),
    "Schedules.pause": lambda api, it: api.schedules.pause(it.schedule.name),
    "Schedules.put": lambda api, it: api.schedules.put(it.schedule),
    "Schedules.resume": lambda api, it: api.schedules.resume(it.schedule.name),
    "Schedules.run_now": lambda api, it: api.schedules.run_now(it.schedule.name),
}
"""The operations on one owner's data that require that tenant or an operator."""

OPERATOR_ONLY: dict[str, Callable[[aj.Runtime], Awaitable[Any]]] = {
    "Runtime.check_pending": lambda api: api.check_pending(),
    "Runtime.diagnose": lambda api: api.diagnose(repair=True),
    "Runtime.rotate_keys": lambda api: api.rotate_keys(),
    "Queues.list": lambda api: api.queues.list(),
    "Queues.pause": lambda api: api.queues.pause("default"),
    "Queues.resume": lambda api: api.queues.resume("default"),
    "Queues.scale": lambda api: api.queues.scale("default", 3),
    "Limits.list": lambda api: api.limits.list(),
    "Limits.pause": lambda api: api.limits.pause("tenant=acme"),
    "Limits.resume": lambda api: api.limits.resume("tenant=acme"),
    "Limits.set": lambda api: api.limits.set("tenant=acme", concurrency=100),
    "Limits.clear": lambda api: api.limits.clear("tenant=acme"),
    "Audit.export": lambda api: collect(api.audit.export()),
    "Audit.list": lambda api: api.audit.list(),
    "Audit.purge": lambda api: api.audit.purge(LONG_AGO),
    "Audit.record": lambda api: api.audit.record("refund", "order 1", tenant="acme"),
}


async def count_runs(api: aj.Runtime, **criteria: Any) -> int:
    return (await api.runs.counts(**criteria)).states[aj.RunState.DEAD_LETTERED]


async def count_in_group(api: aj.Runtime, **criteria: Any) -> int:
    [group] = await api.errors.list(**criteria)
    assert await api.errors.get(group.id, **criteria) == group
    return group.dead_lettered


async def count_changes(api: aj.Runtime, **criteria: Any) -> int:
    """Count the dead letters that `tail` reports until it reaches the last, which is acme's or the caller's."""
    last = None if is_anonymous() else "acme"
    changes = api.runs.tail(state="dead_lettered", since=LONG_AGO, **criteria)
    seen = [await anext(changes)]
    while seen[-1].tenant != last:
        seen.append(await anext(changes))
    await changes.aclose()  # type: ignore[attr-defined]
    return len(seen)


async def length(result: Awaitable[Any]) -> int:
    return len(await result)


async def matched(result: Awaitable[admin.BulkResult]) -> int:
    return (await result).matched


async def found(result: Awaitable[admin.PersonalData]) -> int:
    return (await result).counts["run"]


FAILED: dict[str, Any] = {"state": "dead_lettered"}
SUBJECT = "payload.email=invalid"
QUERIES: dict[str, Callable[..., Awaitable[int]]] = {
    "Runs.list": lambda api, **scope: length(api.runs.list(**FAILED, **scope)),
    "Runs.counts": count_runs,
    "Runs.export": lambda api, **scope: length(collect(api.runs.export(**FAILED, **scope))),
    "Runs.tail": count_changes,
    "Runs.cancel_many": lambda api, **scope: matched(api.runs.cancel_many(**FAILED, **scope, dry_run=True)),
    "Runs.cancel_many_sync": lambda api, **scope: matched(
        asyncio.to_thread(api.runs.cancel_many_sync, **FAILED, **scope, dry_run=True)
    ),
    "Runs.delete_many": lambda api, **scope: matched(api.runs.delete_many(**FAILED, **scope, dry_run=True)),
    "Runs.replay_many": lambda api, **scope: matched(api.runs.replay_many(**FAILED, **scope, dry_run=True)),
    "Runs.retry_many": lambda api, **scope: matched(api.runs.retry_many(**FAILED, **scope, dry_run=True)),
    "Runs.reschedule_many": lambda api, **scope: matched(api.runs.reschedule_many(state="scheduled", **scope)),
    "Errors.list, Errors.get": count_in_group,
    "Privacy.find": lambda api, **scope: found(api.privacy.find(SUBJECT, **scope)),
    "Privacy.export": lambda api, **scope: length(collect(api.privacy.export(SUBJECT, **scope))),
    "Privacy.erase": lambda api, **scope: found(api.privacy.erase(SUBJECT, **scope)),
}
"""The operations that select runs. Each returns the number of owners whose run it reached."""

DISPATCHES = {name for name in OPEN_TO_ANONYMOUS | OWNER_ONLY if name.startswith(("Runtime.", "Batch."))}
"""The dispatches, and the methods of a handle that one has returned. The default rule allows them for any owner."""

ADOPTIONS = {
    *("Runtime.batch", "Runtime.dispatch", "Runtime.dispatch (sync)", "Runtime.dispatch_many"),
    *("Runtime.perform_envelope", "Schedules.put"),
}
"""The operations that create work for the calling tenant if they name no other."""

TESTED_SEPARATELY = {"Runs.find", "Batches.list", "Schedules.list"}
LOCAL = {
    *("Runs.handle", "Runs.statuses"),  # These describe only what the caller passes.
    *("Runtime.open", "Runtime.close", "Runtime.client", "Runtime.client_sync", "Runtime.when_reachable"),
    *("Runtime.envelope", "Runtime.force_stop", "Runtime.override", "Runtime.register", "Runtime.run_sync"),
    "Runtime.statistics",
}
"""The methods that reach no stored run, batch, or schedule."""

callers = pytest.mark.parametrize("caller", ["acme", "anonymous", "operator"])


def test_every_public_operation_is_covered() -> None:
    apis = (admin.Runs, admin.Batches, admin.Schedules, admin.Queues, admin.Limits, admin.Errors, admin.Privacy)
    public = {
        f"{api.__name__}.{name}"
        for api in (*apis, admin.Audit, aj.Runtime, aj.RunHandle, aj.types.Batch)
        for name, _ in inspect.getmembers(api, inspect.isfunction)
        if not name.startswith("_")
    }
    tested = {
        name for names in (*OPEN_TO_ANONYMOUS, *OWNER_ONLY, *OPERATOR_ONLY, *QUERIES) for name in names.split(", ")
    }
    assert public - tested == TESTED_SEPARATELY | LOCAL


@pytest.mark.slow
@callers
async def test_operations_on_one_owners_data(make_runtime: MakeRuntime, runs_url: str, caller: str) -> None:
    for owner in OWNERS:
        # Closing the client ends its background work on batches, which would change the next owner's dump.
        async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
            allowed = {}
            if caller in ("operator", owner):
                allowed = OPEN_TO_ANONYMOUS | OWNER_ONLY
            elif (caller, owner) == ("anonymous", None):
                allowed = OPEN_TO_ANONYMOUS
            owned = await Owned.create(runtime, owner)
            before = dump(runs_url)
            for name, operation in (OPEN_TO_ANONYMOUS | OWNER_ONLY).items():
                is_adopted = name in ADOPTIONS and (caller, owner) == ("acme", None)
                if name not in allowed and not is_adopted:
                    with acting(caller), suppress(PolicyDenied):
                        await operation(runtime, owned)
                        pytest.fail(f"{name} reached the data of {owner}")
            assert dump(runs_url) == before
            for operation in allowed.values():
                owned = await Owned.create(runtime, owner)
                with acting(caller):
                    await operation(runtime, owned)


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["acme", "anonymous"])
async def test_default_rule_protects_only_other_tenants_data(
    make_runtime: MakeRuntime, runs_url: str, caller: str
) -> None:
    operations = OPEN_TO_ANONYMOUS | OWNER_ONLY
    for owner in OWNERS:
        async with make_runtime(work).client() as runtime:
            allowed = operations.keys() if owner in (None, caller) else DISPATCHES
            owned = await Owned.create(runtime, owner)
            before = dump(runs_url)
            for name in operations.keys() - allowed:
                with acting(caller), suppress(PolicyDenied):
                    await operations[name](runtime, owned)
                    pytest.fail(f"{name} reached the data of {owner}")
            assert dump(runs_url) == before
            for name in allowed:
                owned = await Owned.create(runtime, owner)
                is_taken = (name, caller, owner) == ("Schedules.put", "acme", None)  # Acme would become its owner.
                with acting(caller), pytest.raises(aj.InvalidOption) if is_taken else nullcontext():
                    await operations[name](runtime, owned)


@pytest.mark.parametrize("caller", ["acme", "anonymous"])
async def test_default_rule_denies_only_what_covers_other_tenants(make_runtime: MakeRuntime, caller: str) -> None:
    denied = {"Audit.purge", "Runtime.check_pending", "Runtime.diagnose", "Runtime.rotate_keys"}
    if caller == "anonymous":  # These name acme.
        denied |= {"Limits.pause", "Limits.resume", "Limits.set", "Limits.clear"}
    async with make_runtime(work, encryption=aj.Keys(aj.Keys.generate())).client() as runtime:
        for name, operation in OPERATOR_ONLY.items():
            with acting(caller), pytest.raises(PolicyDenied) if name in denied else nullcontext():
                await operation(runtime)


@pytest.mark.parametrize(("caller", "own"), [("acme", "acme"), ("anonymous", None)])
async def test_default_rule_limits_the_audit_log(make_runtime: MakeRuntime, caller: str, own: str | None) -> None:
    async with make_runtime(work).client() as runtime:
        for owner in OWNERS:
            await runtime.audit.record("refund", "order 1", tenant=owner)
        with acting(caller):
            assert [entry.tenant for entry in await runtime.audit.list()] == [own]
            assert [entry.tenant async for entry in runtime.audit.export()] == [own]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("caller", "own"), [("acme", "acme"), ("anonymous", None)])
async def test_default_rule_limits_queries(make_runtime: MakeRuntime, caller: str, own: str | None) -> None:
    async with make_runtime(work) as runtime:
        for owner in sorted(OWNERS, key=lambda owner: owner == own):
            await runtime.runs.wait((await work.options(tenant=owner).dispatch("invalid")).id, 60)
    async with make_runtime(work).client() as runtime:
        for name, query in QUERIES.items():
            await runtime.runs.delete_many(state=["scheduled", "queued"])
            for owner in OWNERS:
                await work.options(tenant=owner, delay=3600).dispatch()
            with acting(caller):
                with pytest.raises(PolicyDenied) if own is None else nullcontext():
                    assert await query(runtime) == 1, name
                if own is None and "Privacy" not in name:
                    assert await query(runtime, tenant="") == 1, name
                for others in ("globex", [own or "", "globex"]):
                    with pytest.raises((PolicyDenied, aj.InvalidOption) if "Privacy" in name else PolicyDenied):
                        await query(runtime, tenant=others)


@pytest.mark.parametrize(("caller", "own"), [("acme", "acme"), ("anonymous", None)])
async def test_default_rule_limits_lists_keys_and_short_ids(
    make_runtime: MakeRuntime, caller: str, own: str | None
) -> None:
    async with make_runtime(work).client() as runtime:
        for owner in OWNERS:
            owned = await Owned.create(runtime, owner)
            await work.options(tenant=owner, idempotency_key="reminder").dispatch()
        with acting(caller):
            assert [schedule.tenant for schedule in await runtime.schedules.list()] == [own]
            assert [batch.tenant for batch in await runtime.batches.list()] == [own]
            with pytest.raises(aj.RunNotFound):
                await runtime.runs.find(shorten_id(owned.waiting))
            await runtime.runs.cancel_many(job=work.name, idempotency_key="reminder", tenant=None if own else "")
        assert [run.tenant for run in await runtime.runs.list(state="canceled", idempotency_key="reminder")] == [own]


@pytest.mark.parametrize(("caller", "way_out"), [("acme", None), ("anonymous", "globex")])
async def test_default_denial_names_only_the_way_out(
    make_runtime: MakeRuntime, caller: str, way_out: str | None
) -> None:
    async with make_runtime(work).client() as runtime:
        run_id = (await work.options(tenant="globex").dispatch()).id
        with acting(caller):
            with pytest.raises(PolicyDenied) as caught:
                await runtime.runs.get(run_id)
            with aj.tenant(way_out):
                assert await runtime.runs.get(run_id)
    message = str(caught.value)
    assert f"`with aj.tenant({'name' if way_out else 'None'})`" in message
    assert "globex" not in message
    assert work.name not in message


@callers
async def test_only_operators_manage_the_namespace(make_runtime: MakeRuntime, runs_url: str, caller: str) -> None:
    keys = aj.Keys(aj.Keys.generate())
    async with make_runtime(work, policy=aj.TenantIsolation(), encryption=keys).client() as runtime:
        await runtime.limits.pause("tenant=acme", reason="unpaid")
        before = dump(runs_url)
        for operation in OPERATOR_ONLY.values():
            with acting(caller), nullcontext() if caller == "operator" else pytest.raises(PolicyDenied):
                await operation(runtime)
        assert (dump(runs_url) == before) is (caller != "operator")


@pytest.mark.slow_variants
@callers
async def test_queries_reach_only_the_callers_runs(make_runtime: MakeRuntime, caller: str) -> None:
    async with make_runtime(work, policy=aj.TenantIsolation()) as runtime:
        for owner in (None, "globex", "acme"):
            await runtime.runs.wait((await work.options(tenant=owner).dispatch("invalid")).id, 60)
    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        for name, query in QUERIES.items():
            await runtime.runs.delete_many(state=["scheduled", "queued"])
            for owner in OWNERS:
                await work.options(tenant=owner, delay=3600).dispatch()
            with acting(caller):
                if caller == "anonymous":
                    with pytest.raises(PolicyDenied, match="The request has no tenant"):
                        await query(runtime)
                else:
                    assert await query(runtime) == (1 if caller == "acme" else 3), name
                for others in ("globex", "", ["acme", "globex"]) if caller != "operator" else ():
                    with pytest.raises((PolicyDenied, aj.InvalidOption) if "Privacy" in name else PolicyDenied):
                        await query(runtime, tenant=others)


async def test_bulk_operation_on_everything_changes_only_the_callers_runs(make_runtime: MakeRuntime) -> None:
    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        for owner in OWNERS:
            await work.options(tenant=owner).dispatch()
        with aj.tenant("acme"):
            result = await runtime.runs.cancel_many(everything=True)
        assert (result.matched, result.done, result.skipped) == (1, 1, 0)
        assert [run.tenant for run in await runtime.runs.list(state="canceled")] == ["acme"]


@callers
async def test_lists_of_batches_and_schedules(make_runtime: MakeRuntime, caller: str) -> None:
    expected = {"acme": ["acme"], "anonymous": [], "operator": list(OWNERS)}[caller]
    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        for owner in OWNERS:
            await Owned.create(runtime, owner)
        with acting(caller):
            assert {schedule.tenant for schedule in await runtime.schedules.list()} == set(expected)
            assert [batch.tenant for batch in await runtime.batches.list()] == expected[::-1]
            # The newer batches of other tenants must not use up the page.
            assert [batch.tenant for batch in await runtime.batches.list(limit=1)] == expected[-1:]


@callers
async def test_short_ids_reveal_only_runs_that_the_caller_may_list(make_runtime: MakeRuntime, caller: str) -> None:
    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        for owner in OWNERS:
            run_id = (await work.options(tenant=owner).dispatch()).id
            with acting(caller), nullcontext() if caller in ("operator", owner) else pytest.raises(aj.RunNotFound):
                assert await runtime.runs.find(shorten_id(run_id)) == run_id


async def test_explanation_reveals_no_other_run_to_an_anonymous_request(make_runtime: MakeRuntime) -> None:
    release = asyncio.Event()

    @aj.job("isolation:limited", limits=aj.Concurrency(1))
    async def limited() -> None:
        await release.wait()

    async def is_running() -> bool:
        return (await holder.run()).state == "running"

    async with make_runtime(limited, policy=aj.TenantIsolation()) as runtime:
        holder = await limited.dispatch()
        await becomes(is_running)
        waiting = await limited.dispatch()
        assert holder.id[-4:] in " ".join((await runtime.runs.explain(waiting.id)).reasons)
        with acting("anonymous"):
            reasons = " ".join((await runtime.runs.explain(waiting.id)).reasons)
        release.set()
    assert holder.id not in reasons
    assert shorten_id(holder.id) not in reasons


@callers
async def test_dispatch_in_a_synchronous_transaction(make_runtime: MakeRuntime, runs_url: str, caller: str) -> None:
    def dispatch(owner: str) -> None:
        with create_engine(runs_url, poolclass=NullPool).begin() as connection:
            work.options(tx=connection, tenant=owner).dispatch_sync()

    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        for owner in ("acme", "globex"):
            with acting(caller), nullcontext() if caller in ("operator", owner) else pytest.raises(PolicyDenied):
                await asyncio.to_thread(dispatch, owner)
        assert len(await runtime.runs.list()) == {"acme": 1, "anonymous": 0, "operator": 2}[caller]


async def test_tenant_block_in_an_anonymous_request(make_runtime: MakeRuntime) -> None:
    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        with acting("anonymous"):
            with aj.tenant("acme"):
                handle = await work.dispatch()
                assert [run.id for run in await runtime.runs.list()] == [handle.id]
                with aj.tenant(None), pytest.raises(PolicyDenied):
                    await handle.run()
            with pytest.raises(PolicyDenied):
                await handle.run()


async def test_empty_tenant_is_not_an_operator(make_runtime: MakeRuntime) -> None:
    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        with aj.tenant(""), pytest.raises(PolicyDenied):
            await runtime.runs.counts()


async def read_as(run_id: str, tenant: str | None) -> bool:
    with nullcontext() if tenant is None else aj.tenant(tenant), suppress(PolicyDenied):
        return bool(await work.handle(run_id).run())
    return False


read_as_in_worker = aj.job("isolation:read")(read_as)


@pytest.mark.slow_variants
@pytest.mark.parametrize("reader", [read_as_in_worker, read_as_in_child], ids=["async", "isolated"])
async def test_handler_is_its_tenant_or_else_an_operator(make_runtime: MakeRuntime, reader: Any) -> None:
    with acting("anonymous"):  # Neither the worker nor an inline run may inherit the mark.
        async with make_runtime(work, reader, policy=aj.TenantIsolation()) as runtime:
            with aj.tenant("acme"):
                target = await work.dispatch()
            for run_tenant, block_tenant, expected in (
                (None, None, True),
                ("acme", None, True),
                ("globex", None, False),
                (None, "globex", False),
                ("globex", "acme", True),
            ):
                with aj.tenant(run_tenant):
                    handle = await reader.dispatch(target.id, block_tenant)
                    assert await handle.result(timeout=60) is expected
            assert await runtime.perform_envelope(reader.envelope(target.id, None)) is True


async def test_run_cannot_name_another_tenants_run_as_its_parent(make_runtime: MakeRuntime) -> None:
    async with make_runtime(work, policy=aj.TenantIsolation()).client() as runtime:
        parent = await work.options(tenant="globex").dispatch()
        with aj.tenant("acme"), pytest.raises(PolicyDenied):
            await runtime.dispatch(work.envelope().model_copy(update={"parent": parent.id}))


@aj.job("isolation:fan-out", isolation="process")
async def fan_out() -> None:
    with aj.tenant("acme"):
        await work.dispatch()


@pytest.mark.slow
async def test_isolated_operator_dispatches_a_child_for_a_tenant(make_runtime: MakeRuntime) -> None:
    async with make_runtime(work, fan_out, policy=aj.TenantIsolation()) as runtime:
        handle = await fan_out.dispatch()
        await handle.result(timeout=60)
        assert [run.parent for run in await runtime.runs.list(tenant="acme")] == [handle.id]


async def test_query_is_not_limited_if_the_policy_allows_it(make_runtime: MakeRuntime) -> None:
    class SupportReadsEverything(aj.TenantIsolation):
        def allows(self, access: aj.types.Access, /) -> bool:
            return (access.caller, access.action) == ("support", "read") or super().allows(access)

    async with make_runtime(work, policy=SupportReadsEverything()).client() as runtime:
        for owner in OWNERS:
            await work.options(tenant=owner).dispatch()
        with aj.tenant("support"):
            assert len(await runtime.runs.list()) == 3


async def test_query_is_not_limited_because_the_policy_failed(make_runtime: MakeRuntime) -> None:
    class FailsAcrossTenants:
        def allows(self, access: aj.types.Access) -> bool:
            if access.tenant is None:
                raise ConnectionError("The directory is unavailable.")
            return True

    async with make_runtime(work, policy=FailsAcrossTenants()).client() as runtime:
        with aj.tenant("support"), pytest.raises(PolicyDenied):
            await runtime.runs.counts()
