"""Policies, middleware and observers around dispatches, handlers and admin actions."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy import text

import actorjobs as aj
from actorjobs._engine import observers as observers_module
from actorjobs._jobs import policy as policies
from tests.conftest import MakeRuntime


class Work(BaseModel):
    n: int = 0


QUICK = aj.Retry(attempts=2, backoff=aj.Fixed(0.01))


@aj.job("test:double", queue="work", retry=QUICK)
async def double(payload: Work, ctx: aj.JobContext) -> int:
    if payload.n < 0:
        raise ValueError("negative")
    return 2 * payload.n


@aj.job("test:double-in-thread", queue="work")
def double_in_thread(payload: Work) -> int:
    return 2 * payload.n


# --- policy ----------------------------------------------------------------------------------------------------------


class RecordingIsolation:
    """An async policy that isolates tenants and records its requests."""

    def __init__(self) -> None:
        self.requests: list[aj.types.Access] = []

    async def allows(self, access: aj.types.Access) -> bool:
        self.requests.append(access)
        return aj.TenantIsolation().allows(access)


class Denies:
    def __init__(self, *actions: str) -> None:
        self.actions = actions

    def allows(self, access: aj.types.Access) -> bool:
        return access.action not in self.actions


async def test_tenant_can_access_only_its_own_runs(make_runtime: MakeRuntime) -> None:
    policy = RecordingIsolation()
    async with make_runtime(double, policy=policy).client() as runtime:
        with aj.tenant("acme"):
            acme_run = await double.dispatch(Work(n=1))
        with aj.tenant("rival"):
            rival_run = await double.dispatch(Work(n=2))
            with pytest.raises(aj.errors.PolicyDenied, match="denied the 'enqueue' action on 'test:double'"):
                await double.dispatch(Work(), tenant="acme")
        with aj.tenant("acme"):
            assert (await acme_run.run()).tenant == "acme"
            for forbidden in _run_operations(runtime, rival_run.id):
                with pytest.raises(aj.errors.PolicyDenied):
                    await forbidden()
            with pytest.raises(aj.errors.PolicyDenied):
                await runtime.runs.list(tenant="rival")
            assert [run.id for run in await runtime.runs.list(tenant="acme")] == [acme_run.id]
            assert (await runtime.runs.counts(tenant="acme")).states[aj.RunState.QUEUED] == 1
        assert (await rival_run.run()).state is aj.RunState.QUEUED
        assert len(await runtime.runs.list()) == 2
        assert {access.action for access in policy.requests} >= {"enqueue", "read", "cancel", "replay", "retry"}


async def test_run_cannot_be_accessed_through_another_run(make_runtime: MakeRuntime) -> None:
    """Dependencies, replays, filtered pages and error groups could all leak a run."""
    async with make_runtime(double, policy=aj.TenantIsolation()) as runtime:
        with aj.tenant("rival"):
            rival_run = await double.dispatch(Work(n=21))
            failed = await double.dispatch(Work(n=-1))
        assert await rival_run.result(timeout=60) == 42
        await runtime.runs.wait(failed.id, 60)
        [group] = await runtime.errors.list()
        with aj.tenant("acme"):
            acme_run = await double.dispatch(Work(n=1))
            dependent = double.envelope(Work(), after=rival_run.id)
            first = double.envelope(Work()).model_copy(update={"id": rival_run.id})
            replaying = double.envelope(Work()).model_copy(update={"replay_of": failed.id})
            for forbidden in (
                lambda: runtime.dispatch(dependent),
                lambda: runtime.dispatch_many([dependent]),
                lambda: runtime.dispatch_many([first, dependent]),
                lambda: runtime.dispatch(replaying),
            ):
                with pytest.raises(aj.errors.PolicyDenied):
                    await forbidden()
            follower = await double.options(after=acme_run.id).dispatch(Work(n=2))
            assert await follower.result(timeout=60) == 4
        assert (await runtime.runs.get(failed.id)).replayed_as is None
    async with make_runtime(double, policy=HidesRival()).client() as runtime:
        for guess in ("21", "22"):
            page = await runtime.runs.list(payload={"n": guess}, limit=1)
            assert (len(page), page.cursor) == (0, None)
        assert group.example == failed.id
        assert await runtime.errors.list() == []


@aj.job("test:spy", retry=aj.Retry(attempts=1))
async def spy(ctx: aj.DurableContext, run_id: str) -> int:
    return await ctx.wait_for(double.handle(run_id))


async def test_a_handler_waits_only_for_runs_that_it_may_read(make_runtime: MakeRuntime) -> None:
    async with make_runtime(double, spy, policy=aj.TenantIsolation()) as runtime:
        rival_run = await double.options(tenant="rival").dispatch(Work(n=21))
        assert await (await spy.options(tenant="rival").dispatch(rival_run.id)).result(timeout=60) == 42
        finished = await runtime.runs.wait((await spy.options(tenant="acme").dispatch(rival_run.id)).id, 60)
        assert (finished.state, finished.errors[-1].name) == (aj.RunState.DEAD_LETTERED, "PolicyDenied")


class HidesRival:
    """A policy that allows everything except access to one tenant's runs."""

    def allows(self, access: aj.types.Access) -> bool:
        return access.tenant != "rival"


def _run_operations(runtime: aj.Runtime, run_id: str) -> list[Callable[[], Awaitable[Any]]]:
    runs = runtime.runs

    async def events() -> None:
        async for _ in runs.events(run_id):
            pass

    return [
        lambda: runs.get(run_id),
        lambda: runs.attempts(run_id),
        lambda: runs.history(run_id),
        lambda: runs.wait(run_id, timeout=0.1),
        lambda: double.handle(run_id).result(timeout=0.1),
        events,
        lambda: runs.cancel(run_id),
        lambda: runs.replay(run_id),
        lambda: runs.retry(run_id),
        lambda: runs.reschedule(run_id, datetime.now(UTC)),
        lambda: runs.delete(run_id),
    ]


@pytest.mark.slow_variants
@pytest.mark.parametrize("action", ["enqueue", "read", "cancel", "replay", "retry", "reschedule", "delete", "pause"])
async def test_each_operation_checks_its_own_action(make_runtime: MakeRuntime, action: str) -> None:
    async with make_runtime(double).client():
        handle = await double.dispatch(Work(n=1), delay=60)
    async with make_runtime(double, policy=Denies(action)).client() as runtime:
        runs = runtime.runs
        queues = runtime.queues
        later = datetime.now(UTC) + timedelta(hours=1)
        operations: dict[str, list[Callable[[], Awaitable[Any]]]] = {
            "enqueue": [
                lambda: runtime.perform_envelope(double.envelope(Work())),
                lambda: double.dispatch(Work()),
                lambda: runtime.dispatch(double, Work()),
                lambda: runtime.dispatch_many([double.envelope(Work())]),
                lambda: asyncio.to_thread(double.dispatch_sync, Work()),
            ],
            "read": [
                lambda: runs.explain(handle.id),
                lambda: runs.cancel_many(job="test:none"),
                lambda: anext(aiter(runs.tail(since=later - timedelta(days=1)))),
                runtime.check_pending,
                runtime.diagnose,
                queues.list,
                lambda: runs.get(handle.id),
                runs.list,
                runs.counts,
                double.handle(handle.id).run,
            ],
            "reschedule": [lambda: runs.reschedule(handle.id, later)],
            "replay": [lambda: runs._replay_for_handle(handle.id)],
            "pause": [lambda: queues.pause("work"), lambda: queues.resume("work"), lambda: queues.scale("work", 3)],
            "cancel": [lambda: runs.cancel(handle.id)],
            "retry": [lambda: runs.retry(handle.id)],
            "delete": [lambda: runs.delete(handle.id)],
        }
        for name, calls in operations.items():
            for call in calls:
                if name == action:
                    with pytest.raises(aj.errors.PolicyDenied):
                        await call()
                else:
                    with suppress(aj.RunStateConflict):  # The run's state is irrelevant here.
                        await call()


@pytest.mark.parametrize("behavior", ["error", "nothing", "a yes", "never", "late"])
async def test_any_policy_failure_denies_access(
    make_runtime: MakeRuntime, behavior: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if behavior in ("never", "late"):
        monkeypatch.setattr(policies, "POLICY_TIMEOUT", 0.05)

    class Late:
        def allows(self, access: aj.types.Access) -> bool:
            time.sleep(0.1)
            return True

    class Broken:
        async def allows(self, access: aj.types.Access) -> Any:
            if behavior == "error":
                raise RuntimeError("the directory is down: password=hunter2")
            if behavior == "never":
                await asyncio.sleep(60)
            return "yes" if behavior == "a yes" else None

    policy: aj.types.Policy = Late() if behavior == "late" else Broken()
    async with make_runtime(double, policy=policy).client() as runtime:
        with pytest.raises(aj.errors.PolicyDenied) as denied:
            await double.dispatch(Work())
        assert "hunter2" not in str(denied.value)
    async with make_runtime(double).client() as runtime:
        assert len(await runtime.runs.list()) == 0


async def test_bulk_dispatch_is_denied_atomically(make_runtime: MakeRuntime) -> None:
    class NoSevens:
        def allows(self, access: aj.types.Access) -> bool:
            return access.envelope is None or access.envelope.payload["n"] != 7

    async with make_runtime(double, policy=NoSevens()).client() as runtime:
        with pytest.raises(aj.errors.PolicyDenied, match="Envelope 1"):
            await runtime.dispatch_many([double.envelope(Work(n=n)) for n in (1, 7, 3)])
        assert len(await runtime.runs.list()) == 0


async def test_handlers_dispatch_for_their_own_tenant(make_runtime: MakeRuntime) -> None:
    @aj.job("test:parent")
    async def parent(ctx: aj.JobContext) -> str:
        return (await ctx.dispatch(double, Work(n=4))).id

    policy = RecordingIsolation()
    async with make_runtime(parent, double, policy=policy) as runtime:
        child = await (await parent.options(tenant="acme").dispatch()).result(timeout=60)
        assert (await runtime.runs.wait(child, timeout=60)).result == 8
    assert ("enqueue", "acme", "acme") in [(access.action, access.caller, access.tenant) for access in policy.requests]


# --- middleware ------------------------------------------------------------------------------------------------------

user: ContextVar[str] = ContextVar("user", default="anonymous")


async def test_middleware_wraps_every_attempt_in_order(make_runtime: MakeRuntime) -> None:
    seen: list[str] = []

    def named(name: str) -> Any:
        async def middleware(ctx: aj.JobContext, call_next: Any) -> Any:
            seen.append(f"{name} before {ctx.attempt}")
            try:
                return await call_next(ctx)
            finally:
                seen.append(f"{name} after {ctx.attempt}")

        return middleware

    async with make_runtime(double, double_in_thread, middleware=[named("a"), named("b")]) as runtime:
        assert await (await double.dispatch(Work(n=2))).result(timeout=60) == 4
        assert seen == ["a before 1", "b before 1", "b after 1", "a after 1"]
        seen.clear()
        with pytest.raises(aj.RunFailed, match="negative"):
            await (await double.dispatch(Work(n=-1))).result(timeout=60)
        assert [step for step in seen if "a before" in step] == ["a before 1", "a before 2"]
        assert await (await double_in_thread.dispatch(Work(n=3))).result(timeout=60) == 6
        seen.clear()
        assert await runtime.perform_envelope(double.envelope(Work(n=2))) == 4
        assert len(seen) == 4


async def test_middleware_can_change_result_fail_and_set_context(make_runtime: MakeRuntime) -> None:
    @aj.job("test:who", retry=aj.Retry(attempts=1))
    def who(n: int) -> str:
        return user.get()

    async def middleware(ctx: aj.JobContext, call_next: Any) -> Any:
        user.set("ann")
        if ctx.tenant == "closed":
            raise aj.Fail("closed for this tenant")
        if ctx.tenant == "short":
            return "cut short"
        return f"{await call_next()}!"

    async with make_runtime(who, middleware=[middleware]):
        assert await (await who.dispatch(1)).result(timeout=60) == "ann!"
        assert await (await who.options(tenant="short").dispatch(1)).result(timeout=60) == "cut short"
        with pytest.raises(aj.RunFailed, match="closed for this tenant"):
            await (await who.options(tenant="closed").dispatch(1)).result(timeout=60)
    assert user.get() == "anonymous"


async def test_dispatch_middleware_can_modify_observe_and_reject(make_runtime: MakeRuntime) -> None:
    seen: list[str] = []

    async def stamp(envelope: aj.Envelope, call_next: Any) -> aj.types.Accepted:
        if envelope.payload == {"n": 13}:
            raise aj.InvalidOption("unlucky")
        accepted: aj.types.Accepted = await call_next(envelope.model_copy(update={"tags": ("stamped",)}))
        seen.append(accepted.run_id)
        return accepted

    async with make_runtime(double, dispatch_middleware=[stamp]).client() as runtime:
        first = await double.dispatch(Work(n=1))
        second = await asyncio.to_thread(double.dispatch_sync, Work(n=2))
        many = await runtime.dispatch_many([double.envelope(Work(n=n)) for n in range(3, 6)])
        assert seen == [first.id, second.id, *(handle.id for handle in many)]
        assert {run.tags for run in await runtime.runs.list()} == {("stamped",)}
        await first.cancel()
        assert (await (await first.replay()).run()).tags == ("stamped",)
        with pytest.raises(aj.InvalidOption, match="unlucky"):
            await double.dispatch(Work(n=13))
        with pytest.raises(aj.InvalidOption, match="unlucky"):
            await runtime.dispatch_many([double.envelope(Work(n=n)) for n in (12, 13, 14)])
        assert len(await runtime.runs.list()) == 6


async def test_envelope_from_middleware_is_validated(make_runtime: MakeRuntime) -> None:
    async def invalidate(envelope: aj.Envelope, call_next: Any) -> aj.types.Accepted:
        accepted: aj.types.Accepted = await call_next(envelope.model_copy(update={"payload": {"n": "many"}}))
        return accepted

    async with make_runtime(double, dispatch_middleware=[invalidate]).client() as runtime:
        with pytest.raises(aj.PayloadInvalid):
            await double.dispatch(Work())
        with pytest.raises(aj.PayloadInvalid, match="Envelope 0"):
            await runtime.dispatch_many([double.envelope(Work())])
        assert len(await runtime.runs.list()) == 0


@pytest.mark.parametrize("kind", ["middleware", "dispatch_middleware"])
def test_middleware_must_be_async_function(kind: str) -> None:
    with pytest.raises(aj.InvalidOption, match="async def"):
        aj.Runtime(**{kind: [lambda ctx, call_next: None]})  # type: ignore[arg-type]


# --- observers -------------------------------------------------------------------------------------------------------


async def test_observers_receive_every_transition(make_runtime: MakeRuntime) -> None:
    observed: list[aj.types.Observation] = []

    async def until(*events: str, run_id: str | None) -> list[aj.types.Observation]:
        async with asyncio.timeout(60):
            while True:
                matching = [observation for observation in observed if observation.run_id == run_id]
                if [observation.event for observation in matching] == list(events):
                    return matching
                await asyncio.sleep(0.01)

    async with make_runtime(double, observers=[observed.append]) as runtime:
        good = await double.dispatch(Work(n=1), tenant="acme", idempotency_key="k")
        first, started, finished = await until("accepted", "started", "succeeded", run_id=good.id)
        assert {
            (observation.job, observation.queue, observation.tenant) for observation in (first, started, finished)
        } == {("test:double", "work", "acme")}
        assert (started.state, finished.state, finished.attempt) == (aj.RunState.RUNNING, aj.RunState.SUCCEEDED, 1)
        assert finished.seconds is not None
        await double.dispatch(Work(n=1), tenant="acme", idempotency_key="k")
        await until("accepted", "started", "succeeded", "existing", run_id=good.id)

        bad = await double.dispatch(Work(n=-1))
        steps = await until("accepted", "started", "failed", "started", "failed", run_id=bad.id)
        assert [observation.state for observation in steps[2:]] == [
            aj.RunState.RETRYING,
            aj.RunState.RUNNING,
            aj.RunState.DEAD_LETTERED,
        ]
        assert {observation.error for observation in steps if observation.event == "failed"} == {"ValueError"}

        waiting = await double.dispatch(Work(n=1), delay=60)
        await runtime.runs.reschedule(waiting.id, datetime.now(UTC) + timedelta(hours=1))
        await waiting.cancel("no need")
        await waiting.cancel("no need")
        canceled = (await until("accepted", "rescheduled", "canceled", run_id=waiting.id))[-1]
        assert canceled.detail == {"reason": "no need"}
        await runtime.runs.delete(waiting.id)
        await until("accepted", "rescheduled", "canceled", "deleted", run_id=waiting.id)

        a_minute_ago = datetime.now(UTC) - timedelta(minutes=1)
        late = await double.dispatch(Work(n=1), run_at=a_minute_ago, expires_in=0.01)
        expired = (await until("accepted", "expired", run_id=late.id))[-1]
        assert (expired.job, expired.state) == ("test:double", aj.RunState.EXPIRED)
        await runtime.runs.retry(late.id)
        await until("accepted", "expired", "reopened", "started", "succeeded", run_id=late.id)

        await runtime.queues.pause("work", reason="maintenance")
        await runtime.queues.scale("work", 2)
        await runtime.queues.resume("work")
        queues = await until("queue_paused", "queue_scaled", "queue_resumed", run_id=None)
        assert {observation.queue for observation in queues} == {"work"}


async def test_failing_or_hanging_observer_does_not_affect_others(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(observers_module, "CALL_TIMEOUT", 0.05)
    observed: list[str] = []

    def broken(observation: aj.types.Observation) -> None:
        raise RuntimeError("no")

    async def slow(observation: aj.types.Observation) -> None:
        await asyncio.sleep(60)

    def good(observation: aj.types.Observation) -> None:
        observed.append(observation.event)

    async with make_runtime(double, observers=[broken, slow, good]):
        assert await (await double.dispatch(Work(n=1))).result(timeout=60) == 2
    assert observed == ["accepted", "started", "succeeded"]
    assert re.search(r"Observer \S+ failed on event 'accepted'", caplog.text)


# --- escape hatches --------------------------------------------------------------------------------------------------


async def test_store_engine_and_broker_are_accessible(make_runtime: MakeRuntime) -> None:
    async with make_runtime(double).client() as runtime:
        handle = await double.dispatch(Work(n=1))
        async with runtime.store.engine.connect() as connection:
            rows = await connection.execute(text("SELECT lower(hex(id)), state FROM actorjobs_runs"))
            assert [tuple(row) for row in rows] == [(handle.id.replace("-", ""), "queued")]
        assert "Notifier" in repr(runtime.broker)
