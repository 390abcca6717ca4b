"""Every public parameter that takes a run ID accepts an alias, and refuses another tenant's run."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs.web._api.endpoints import ENDPOINTS
from actorjobs.web._app import PAGES
from tests.features.duplicates.test_deferred_runs import leave_deferred, sweep
from tests.features.tenants.test_tenant_isolation import collect
from tests.web.auth.test_permissions import Users

PUBLIC_API = Path(__file__).parents[2] / "project/compatibility/snapshots/public-api.txt"

_keys = count()


@aj.job("ids:export", retries=0, unique=aj.Unique(["key"], while_="queued"))
async def export(ctx: aj.DurableContext, key: int, with_step: bool = False) -> None:
    """Leave something for every kind of read, and fail."""
    if with_step:  # A run with a step cannot be replayed.
        await ctx.step("start", lambda: key)
    ctx.log.warning("Exporting")
    await ctx.progress(0.5)
    await ctx.write_stream("row")
    raise aj.Fail("The export is invalid.")


@aj.job("ids:notify")
async def notify() -> None: ...


@aj.job("ids:wait")
async def wait(ctx: aj.DurableContext, run_id: str) -> str:
    try:
        await ctx.wait_for(export.handle(run_id))
    except aj.RunFailed as error:
        return error.run_id
    return ""


@aj.job("ids:wait-sync")
def wait_sync(ctx: aj.DurableContext, run_id: str) -> str:
    try:
        ctx.wait_for_sync(export.handle(run_id))
    except aj.RunFailed as error:
        return error.run_id
    return ""


@dataclass
class Target:
    """A run of the tenant acme, with the ID or alias that a caller passes for it."""

    api: aj.Runtime
    clock: aj.VirtualClock
    run_id: str
    given: str

    @property
    def handle(self) -> aj.RunHandle[None]:
        return export.handle(self.given)

    async def has_dependent(self, dispatch: Awaitable[Any]) -> bool:
        """Return `True` if canceling the run cancels the new run."""
        dependent = await dispatch
        await self.api.runs.cancel(self.run_id)
        await sweep(self.api)
        await self.clock.settle()  # The sweep skips a run that the worker is canceling at the same time.
        return bool((await dependent.run()).state == "canceled")

    async def has_message(self, send: Awaitable[Any]) -> bool:
        await send
        return [message.name for message in await self.api.runs.messages(self.run_id)] == ["paid"]

    async def has_event(self, event: str, change: Awaitable[Any]) -> bool:
        await change
        return event in [entry.event for entry in await self.api.runs.history(self.run_id)]

    async def is_deleted(self, delete: Awaitable[Any]) -> bool:
        await delete
        return self.run_id not in [run.id for run in await self.api.runs.list()]

    async def is_retried(self, retry: Awaitable[Any]) -> bool:
        await retry
        await self.clock.settle()
        return (await self.api.runs.get(self.run_id)).attempt == 2

    async def is_replayed(self, replay: Awaitable[Any]) -> bool:
        await replay
        return (await self.api.runs.get(self.run_id)).replayed_as is not None

    async def is_awaited_by(self, job: Any) -> bool:
        waiter = await job.dispatch(self.given)
        await self.clock.settle()
        run = await waiter.run()
        if any("policy denied" in error.message for error in run.errors):
            raise aj.PolicyDenied("The wait was denied.")
        return run.result in (self.run_id, self.given)

    async def read_failure(self) -> str:
        with pytest.raises(aj.RunFailed) as failure:
            await self.handle.result()
        return failure.value.run_id

    async def in_transaction(self, work: Callable[[AsyncSession], Awaitable[Any]]) -> Any:
        async with AsyncSession(self.api.store.engine) as session, session.begin():
            return await work(session)

    async def dispatch_in_batch(self) -> Any:
        async with self.api.batch("notifications") as batch:
            return await batch.dispatch(notify.options(after=self.given))

    async def dispatch_in_bulk(self) -> Any:
        return (await self.api.dispatch_many([notify.options(after=self.given).envelope()]))[0]

    async def request(self, route: str, body: dict[str, Any] | None = None, action: str = "") -> Any:
        """Send a request as a dashboard user who is limited to the current tenant."""
        users = Users(self.api)
        users.switch(role="admin", tenants=[aj.current_tenant()])
        method, path = route.format(id=self.given, action=action).split()
        with aj.tenant(None):
            response = await users.request(method, path, body)
        if response.status_code == 404:
            raise aj.PolicyDenied("The run is outside the user's scope.")
        assert response.status_code < 400
        return response.json() if path.startswith("/api") and response.content else response.text

    async def shows_run(self, route: str) -> bool:
        return self.run_id in str(await self.request(route, {} if route.startswith("POST") else None))


Operation = Callable[[Target], Awaitable[Any]]

READS: dict[str, Operation] = {
    "Runs.attempts": lambda it: it.api.runs.attempts(it.given),
    "Runs.events": lambda it: collect(it.api.runs.events(it.given)),
    "Runs.explain": lambda it: it.api.runs.explain(it.given),
    "Runs.get": lambda it: it.api.runs.get(it.given),
    "Runs.handle": lambda it: it.api.runs.handle(it.given, "ids:export").run(),
    "Runs.current": lambda it: it.api.runs.current(it.given),
    "Runs.history": lambda it: it.api.runs.history(it.given),
    "Runs.logs": lambda it: it.api.runs.logs(it.given),
    "Runs.messages": lambda it: it.api.runs.messages(it.given),
    "Runs.progress": lambda it: it.api.runs.progress(it.given),
    "Runs.read_stream": lambda it: collect(it.api.runs.read_stream(it.given)),
    "Runs.steps": lambda it: it.api.runs.steps(it.given),
    "Runs.wait": lambda it: it.api.runs.wait(it.given),
    "RunHandle.current": lambda it: it.handle.current(),
    "RunHandle.events": lambda it: collect(it.handle.events()),
    "RunHandle.progress": lambda it: it.handle.progress(),
    "RunHandle.read_stream": lambda it: collect(it.handle.read_stream()),
    "RunHandle.result": lambda it: it.read_failure(),
    "RunHandle.run": lambda it: it.handle.run(),
    "DurableContext.wait_for": lambda it: it.is_awaited_by(wait),
    "DurableContext.wait_for_sync": lambda it: it.is_awaited_by(wait_sync),
    "TaskBackend.get_result": lambda it: asyncio.to_thread(it.api._read_sync, it.given),
    "GET /runs/{id}": lambda it: it.shows_run("GET /runs/{id}"),
    "GET /runs/{id}/edit": lambda it: it.shows_run("GET /runs/{id}/edit"),
    "POST /runs/{id}/reveal": lambda it: it.shows_run("POST /runs/{id}/reveal"),
    "GET /api/v1/runs/{id}": lambda it: it.request("GET /api/v1/runs/{id}"),
    "GET /api/v1/runs/{id}/explain": lambda it: it.request("GET /api/v1/runs/{id}/explain"),
    "GET /api/v1/runs/{id}/history": lambda it: it.request("GET /api/v1/runs/{id}/history"),
    "GET /api/v1/runs/{id}/logs": lambda it: it.request("GET /api/v1/runs/{id}/logs"),
    "POST /api/v1/runs/{id}/reveal": lambda it: it.request("POST /api/v1/runs/{id}/reveal", {}),
}
"""The operations that return the same data for a dead letter and its alias."""

RECOVERIES: dict[str, Operation] = {
    "Runs.delete": lambda it: it.is_deleted(it.api.runs.delete(it.given)),
    "Runs.replay": lambda it: it.is_replayed(it.api.runs.replay(it.given)),
    "Runs.retry": lambda it: it.is_retried(it.api.runs.retry(it.given)),
    "RunHandle.replay": lambda it: it.is_replayed(it.handle.replay()),
    "POST /runs/{id}/edit": lambda it: it.is_replayed(it.request("POST /runs/{id}/edit", {"field.key": "-1"})),
    "POST /api/v1/runs/{id}/replay": lambda it: it.is_replayed(it.request("POST /api/v1/runs/{id}/replay", {})),
    "POST /api/v1/runs/{id}/replay (edited)": lambda it: it.is_replayed(
        it.request("POST /api/v1/runs/{id}/replay", {"payload": {"key": next(_keys)}})
    ),
}
"""The operations on a dead letter. Each returns whether it took effect."""

CHANGES: dict[str, Operation] = {
    "Runs.cancel": lambda it: it.has_event("canceled", it.api.runs.cancel(it.given)),
    "Runs.reschedule": lambda it: it.has_event(
        "rescheduled", it.api.runs.reschedule(it.given, it.clock.now() + timedelta(days=1))
    ),
    "Runs.send": lambda it: it.has_message(it.api.runs.send(it.given, "paid")),
    "Runs.send (tx)": lambda it: it.has_message(
        it.in_transaction(lambda tx: it.api.runs.send(it.given, "paid", tx=tx))
    ),
    "Runs.send_sync": lambda it: it.has_message(asyncio.to_thread(it.api.runs.send_sync, it.given, "paid")),
    "RunHandle.cancel": lambda it: it.has_event("canceled", it.handle.cancel()),
    "EnvelopeOptions.after": lambda it: it.has_dependent(notify.options(after=it.given).dispatch()),
    "EnvelopeOptions.after (handle)": lambda it: it.has_dependent(notify.options(after=it.handle).dispatch()),
    "EnvelopeOptions.after (batch)": lambda it: it.has_dependent(it.dispatch_in_batch()),
    "EnvelopeOptions.after (chain)": lambda it: it.has_dependent(
        aj.chain(notify.options(after=it.given).step()).dispatch()
    ),
    "EnvelopeOptions.after (tx)": lambda it: it.has_dependent(
        it.in_transaction(lambda tx: notify.options(after=it.given, tx=tx).dispatch())
    ),
    "Envelope.after": lambda it: it.has_dependent(it.dispatch_in_bulk()),
    "POST /runs/{id}/messages": lambda it: it.has_message(it.request("POST /runs/{id}/messages", {"name": "paid"})),
    "POST /runs/{id}/{action}": lambda it: it.has_event(
        "canceled", it.request("POST /runs/{id}/{action}", {}, "cancel")
    ),
    "POST /api/v1/runs/{id}/messages": lambda it: it.has_message(
        it.request("POST /api/v1/runs/{id}/messages", {"name": "paid"})
    ),
    "POST /api/v1/runs/{id}/{action}": lambda it: it.has_event(
        "canceled", it.request("POST /api/v1/runs/{id}/{action}", {}, "cancel")
    ),
}
"""The operations on a waiting run. Each returns whether it took effect."""

TESTED_SEPARATELY = {"Criteria.parent", "Envelope.parent", "Envelope.replay_of"}
LOCAL = {
    *(f"{job}.handle" for job in ("Job", "ArgsDispatchable", "ArgsJob", "Dispatchable", "PayloadJob")),
    *("Runs.find", "Runs.statuses", "Durability.get_default_conversation_id"),
}
"""The methods that read no run, given a full ID."""


def test_every_parameter_with_a_run_id_is_covered() -> None:
    parameter = r"[(, *](\w*run_ids?|runs?|short_id|result_id|parent|replay_of): (str|\w+\[(str|Run)\b)|: RunHandle\["
    public = set()
    for line in PUBLIC_API.read_text("utf-8").splitlines():
        path, _, signature = line.partition(": ")
        name = ".".join(path.split(".")[-2:])
        is_method = "def(" in signature and "__" not in name
        if is_method and (name.startswith("RunHandle.") or re.search(parameter, signature)):
            public.add(name)
        if re.fullmatch(r"(Envelope|Criteria|\w*Options)\.(\w*run_ids?|after|parent|replay_of)", name):
            public.add(name)
    routes = [f"{method} {path}" for path, (_, methods) in PAGES.items() for method in methods]
    routes += [f"{endpoint.method} /api/v1{endpoint.path}" for endpoint in ENDPOINTS]
    public.update(route for route in routes if "/runs/{" in route)

    tested = {name.partition(" (")[0] for name in READS | RECOVERIES | CHANGES}
    assert public == tested | TESTED_SEPARATELY | LOCAL


@pytest.fixture
async def api(postgres_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    jobs = [export, notify, wait, wait_sync]
    async with aj.Runtime(
        store=postgres_url, jobs=jobs, clock=clock, policy=aj.TenantIsolation(), keep_logs="INFO"
    ) as runtime:
        yield runtime


async def create_targets(
    api: aj.Runtime, clock: aj.VirtualClock, *, failed: bool = False, with_step: bool = False
) -> tuple[Target, Target]:
    """Create a run, and return it by its ID and by an alias."""
    job = export.options(tenant="acme", delay=1 if failed else 3600)
    key = next(_keys)
    run = await job.dispatch(key, with_step)
    alias = await leave_deferred(api, job.envelope(key))
    await sweep(api)
    if failed:
        await api.runs.send(run.id, "paid")
        await clock.advance(2)
    assert (await api.runs.get(alias)).id == run.id != alias
    return Target(api, clock, run.id, run.id), Target(api, clock, run.id, alias)


async def check_denied(operation: Operation, *targets: Target) -> None:
    api = targets[0].api
    run_id = targets[0].run_id
    reads = (api.runs.get, api.runs.history, api.runs.messages)
    before = [await read(run_id) for read in reads]
    for target in targets:
        with aj.tenant("globex"), pytest.raises(aj.PolicyDenied):
            await operation(target)
    assert [await read(run_id) for read in reads] == before
    assert not await api.runs.list(tenant="globex", job=["ids:notify", "ids:export"])


@pytest.mark.parametrize("name", READS | RECOVERIES | CHANGES)
async def test_alias_and_foreign_run(api: aj.Runtime, clock: aj.VirtualClock, name: str) -> None:
    operation = (READS | RECOVERIES | CHANGES)[name]
    by_id, by_alias = await create_targets(api, clock, failed=name not in CHANGES, with_step=name == "Runs.steps")
    await check_denied(operation, by_id, by_alias)
    with aj.tenant("acme"):
        outcome = await operation(by_alias)
        assert outcome
        if name in READS:
            assert outcome == await operation(by_id)


@pytest.mark.parametrize("field", ["parent", "replay_of"])
async def test_envelope_cannot_link_to_a_foreign_run(api: aj.Runtime, clock: aj.VirtualClock, field: str) -> None:
    def dispatch(target: Target) -> Awaitable[Any]:
        return api.dispatch(export.envelope(next(_keys)).model_copy(update={field: target.given}))

    by_id, by_alias = await create_targets(api, clock, failed=True)
    await check_denied(dispatch, by_id)
    with aj.tenant("globex"), pytest.raises(aj.PolicyDenied if field == "parent" else aj.RunNotFound):
        await dispatch(by_alias)
    with aj.tenant("acme"):
        assert getattr(await (await dispatch(by_id)).run(), field) == by_id.run_id


async def test_parent_filter_selects_only_the_callers_runs(api: aj.Runtime, clock: aj.VirtualClock) -> None:
    by_id, by_alias = await create_targets(api, clock)
    child = notify.options(tenant="acme", delay=3600).envelope().model_copy(update={"parent": by_id.run_id})
    await api.dispatch(child)
    # A filter sees only runs, so an alias matches nothing.
    for tenant, target, expected in [
        ("globex", by_id, 0),
        ("globex", by_alias, 0),
        ("acme", by_alias, 0),
        ("acme", by_id, 1),
    ]:
        with aj.tenant(tenant):
            assert len(await api.runs.list(parent=target.given)) == expected
            assert (child.id in str(await target.request("GET /api/v1/runs?q=parent:{id}"))) == expected
            assert (child.id in await target.request("GET /runs?q=parent:{id}")) == expected
            assert (await api.runs.cancel_many(parent=target.given)).done == expected
