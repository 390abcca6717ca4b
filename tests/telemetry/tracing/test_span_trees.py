"""The complete span tree for each path through a run's lifecycle."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from opentelemetry import trace
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._model.claims import ClaimRequest
from actorjobs._model.run import Envelope
from actorjobs._store.reports import WorkerInfo
from actorjobs._support.clock import VirtualClock
from actorjobs.telemetry._tracing.attributes import AttributeBuilder, Attributes
from tests.store.conformance.support import claim_new_run
from tests.store.databases import Stores
from tests.support.waiting import until
from tests.telemetry.conftest import Traces
from tests.telemetry.support.trees import process_spans


class Mail(BaseModel):
    to: str = "ada"


@aj.job("mail", retry=aj.Retry(3, aj.Fixed(0)))
async def mail(payload: Mail, ctx: aj.JobContext) -> str:
    with trace.get_tracer("app", tracer_provider=APP[0]).start_as_current_span("smtp"):
        return payload.to


@aj.job("flaky", retry=aj.Retry(3, aj.Fixed(0)))
async def flaky(payload: Mail, ctx: aj.JobContext) -> None:
    if not ctx.is_last_attempt:
        raise ConnectionError("postgres://app:secret@db/ is down")


@aj.job("broken", retry=aj.Retry(2, aj.Fixed(0)))
async def broken(payload: Mail, ctx: aj.JobContext) -> None:
    raise ValueError("always")


sleeping: set[str] = set()


@aj.job("sleepy", retry=aj.Retry(1))
async def sleepy(payload: Mail, ctx: aj.JobContext) -> None:
    sleeping.add(ctx.run_id)
    await asyncio.sleep(60)


@aj.job("waiting")
async def waiting(payload: Mail, ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        raise aj.Snooze(0.01)


@aj.job("family")
async def family(payload: Mail, ctx: aj.JobContext) -> None:
    child = await ctx.dispatch(mail, payload)
    await child.result(timeout=60)


@aj.job("late", retry=aj.Retry(3, aj.Fixed(3600)))
async def late(payload: Mail, ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        raise ConnectionError("not yet")


@aj.job("stepwise", retry=aj.Retry(2, aj.Fixed(0)))
async def stepwise(payload: Mail, ctx: aj.DurableContext) -> None:
    async def ship() -> None:
        if ctx.attempt == 1:
            raise ConnectionError

    await ctx.step("charge:7", lambda: mail(payload, ctx))
    with ctx.scope(7):
        await ctx.step("ship parcel-1", ship)


APP: list[trace.TracerProvider] = []


@pytest.fixture(autouse=True)
def _set_app_provider(traces: Traces) -> None:
    APP[:] = [traces.provider]


@pytest.mark.slow
async def test_successful_run(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, mail) as runtime:
        with traces.provider.get_tracer("app").start_as_current_span("POST /signup"):
            run = await mail.dispatch(Mail(), queue="default", tenant="acme")
        await run.result(timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
    assert traces.tree == [
        "POST /signup",
        "  send mail",
        "    process mail #1 succeeded/succeeded [creation: send mail]",
        "      smtp",
    ]
    [process] = process_spans(traces.spans)
    assert attempt.span_id == f"{process.context.span_id:016x}"
    assert (
        attempt.trace_id == f"{process.context.trace_id:032x}" == (await _get_run(traces, sqlite_url, run.id)).trace_id
    )


async def test_span_attributes_describe_the_run(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, mail) as runtime:
        run = await mail.dispatch(Mail(), tenant="acme", priority=7)
        await run.result(timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
    send, process = (next(span for span in traces.spans if span.name == name) for name in ("send mail", "process mail"))
    common = {
        "messaging.system": "actorjobs",
        "messaging.destination.name": "default",
        "messaging.message.id": run.id,
        "actorjobs.job.name": "mail",
        "actorjobs.queue.name": "default",
        "actorjobs.run.id": run.id,
        "actorjobs.priority": 7,
        "actorjobs.tenant.id": "acme",
    }
    assert dict(send.attributes or {}) == common | {
        "messaging.operation.name": "send",
        "messaging.operation.type": "send",
    }
    waited = (process.attributes or {})["actorjobs.queue.wait_s"]
    assert isinstance(waited, float)
    assert 0 <= waited < 5
    assert dict(process.attributes or {}) == common | {
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "code.function.name": f"{__name__}.mail",
        "actorjobs.attempt.number": 1,
        "actorjobs.attempt.max": 3,
        "actorjobs.attempt.outcome": "succeeded",
        "actorjobs.run.state": "succeeded",
        "actorjobs.queue.wait_s": waited,
        "actorjobs.worker.id": attempt.worker,
        "actorjobs.actor.id": attempt.actor,
    }
    assert (send.kind, process.kind) == (trace.SpanKind.PRODUCER, trace.SpanKind.CONSUMER)
    scope = process.instrumentation_scope
    assert scope is not None
    assert (scope.name, scope.schema_url) == ("actorjobs", "https://opentelemetry.io/schemas/1.44.0")


async def test_two_retries(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, flaky):
        run = await flaky.dispatch(Mail())
        await run.result(timeout=60)
    assert traces.tree == [
        "send flaky",
        "  process flaky #1 failed/retrying ERROR(ConnectionError) [creation: send flaky]",
        "  process flaky #2 failed/retrying ERROR(ConnectionError)"
        " [creation: send flaky, previous_attempt: process flaky #1]",
        "  process flaky #3 succeeded/succeeded [creation: send flaky, previous_attempt: process flaky #2]",
    ]
    [event] = process_spans(traces.spans)[0].events
    attributes = event.attributes or {}
    assert event.name == "exception"
    assert attributes["exception.message"] == "postgres://app:***@db/ is down"
    assert "secret" not in str(attributes)
    assert "in flaky" in str(attributes["exception.stacktrace"])


async def test_steps(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, stepwise):
        run = await stepwise.dispatch(Mail())
        await run.result(timeout=60)
    assert traces.tree == [
        "send stepwise",
        "  process stepwise #1 failed/retrying ERROR(ConnectionError) [creation: send stepwise]",
        "    step charge",
        "      smtp",
        "    step ship ERROR(ConnectionError)",
        "  process stepwise #2 succeeded/succeeded [creation: send stepwise, previous_attempt: process stepwise #1]",
        "    step ship",
    ]
    assert "charge:7" in [(span.attributes or {}).get("actorjobs.step") for span in traces.spans]


@pytest.mark.slow
async def test_dead_letter(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, broken):
        run = await broken.dispatch(Mail())
        with pytest.raises(aj.RunFailed):
            await run.result(timeout=60)
    assert traces.tree == [
        "send broken",
        "  process broken #1 failed/retrying ERROR(ValueError) [creation: send broken]",
        "  process broken #2 failed/dead_lettered ERROR(ValueError)"
        " [creation: send broken, previous_attempt: process broken #1]",
    ]


async def test_cancellation_is_not_an_error(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, sleepy) as runtime:
        run = await sleepy.dispatch(Mail())
        await until(lambda: run.id in sleeping)
        await runtime.runs.cancel(run.id)
        with pytest.raises(aj.RunFailed):
            await run.result(timeout=60)
    assert traces.tree == ["send sleepy", "  process sleepy #1 canceled/canceled [creation: send sleepy]"]


async def test_shutdown_is_not_an_error(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, sleepy, grace=0.01):
        run = await sleepy.dispatch(Mail())
        await until(lambda: run.id in sleeping)
    assert traces.tree == ["send sleepy", "  process sleepy #1 interrupted/queued [creation: send sleepy]"]


@pytest.mark.slow
async def test_timeout_is_an_error(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, sleepy):
        run = await sleepy.dispatch(Mail(), timeout=0.05)
        with pytest.raises(aj.RunFailed):
            await run.result(timeout=60)
    assert traces.tree == [
        "send sleepy",
        "  process sleepy #1 timed_out/dead_lettered ERROR(AttemptTimedOut) [creation: send sleepy]",
    ]


async def test_snooze_is_not_an_error(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, waiting):
        run = await waiting.dispatch(Mail())
        await run.result(timeout=60)
    assert traces.tree == [
        "send waiting",
        "  process waiting #1 snoozed/scheduled [creation: send waiting]",
        "  process waiting #2 succeeded/succeeded [creation: send waiting, previous_attempt: process waiting #1]",
    ]
    assert (process_spans(traces.spans)[0].attributes or {})["actorjobs.retry.delay_s"] == 0.01


async def test_suspended_attempt_has_no_retry_delay(traces: Traces, sqlite_url: str) -> None:
    @aj.job("napping")
    async def napping(ctx: aj.DurableContext) -> None:
        await ctx.sleep("nap", 3600)

    async with traces.runtime(sqlite_url, napping):
        await napping.dispatch()
        await until(lambda: process_spans(traces.spans))
    attributes = process_spans(traces.spans)[0].attributes or {}
    assert attributes["actorjobs.attempt.outcome"] == "suspended"
    assert "actorjobs.retry.delay_s" not in attributes


async def test_delayed_run_starts_a_new_trace(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, mail) as runtime:
        run = await mail.dispatch(Mail(), delay=0.01)
        await run.result(timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
        stored = await run.run()
    assert traces.tree == [
        "send mail",
        "process mail #1 succeeded/succeeded [creation: send mail]",
        "  smtp",
    ]
    assert attempt.trace_id == f"{process_spans(traces.spans)[0].context.trace_id:032x}" == stored.trace_id
    assert attempt.trace_id not in stored.traceparent


async def test_dispatch_many(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, mail) as runtime:
        handles = await runtime.dispatch_many([mail.envelope(Mail()), mail.envelope(Mail())])
        for handle in handles:
            await handle.result(timeout=60)
    roots = [line for line in traces.tree if not line.startswith(" ")]
    assert roots == ["create mail", "create mail", "send mail [creation: create mail, creation: create mail]"]
    assert len(process_spans(traces.spans)) == 2
    assert traces.tree[:3] == [
        "create mail",
        "  process mail #1 succeeded/succeeded [creation: create mail]",
        "    smtp",
    ]
    sending = next(span for span in traces.spans if span.name == "send mail")
    assert sending.kind is trace.SpanKind.CLIENT
    assert (sending.attributes or {})["messaging.batch.message_count"] == 2
    assert "actorjobs.run.id" not in (sending.attributes or {})


async def test_tracing_error_in_dispatch_many_leaves_no_span_open(
    traces: Traces, sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = AttributeBuilder.dispatch

    def dispatch(self: AttributeBuilder, envelope: Envelope, operation: str) -> Attributes:
        if envelope.tenant == "odd":
            raise ValueError("cannot build attributes")
        return original(self, envelope, operation)

    monkeypatch.setattr(AttributeBuilder, "dispatch", dispatch)
    async with traces.runtime(sqlite_url, mail).client() as runtime:
        envelopes = [mail.envelope(Mail()), mail.envelope(Mail(), tenant="odd"), mail.envelope(Mail())]
        handles = await runtime.dispatch_many(envelopes)
        assert len({handle.id for handle in handles}) == 3
    assert [span.name for span in traces.spans] == ["create mail"]


@pytest.mark.slow
async def test_transactional_dispatch(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, mail) as runtime:
        with traces.provider.get_tracer("app").start_as_current_span("POST /signup"):
            async with AsyncSession(runtime.store.engine) as session, session.begin():
                run = await mail.dispatch(Mail(), tx=session)
                # The span ends with the insert, before the commit.
                assert [span.name for span in traces.spans] == ["send mail"]
        await run.result(timeout=60)
    assert traces.tree == [
        "POST /signup",
        "  send mail",
        "    process mail #1 succeeded/succeeded [creation: send mail]",
        "      smtp",
    ]


@pytest.mark.slow
async def test_replay(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, mail) as runtime:
        run = await mail.dispatch(Mail())
        await run.result(timeout=60)
        with traces.provider.get_tracer("ops").start_as_current_span("replay button"):
            replay = await runtime.runs.replay(run.id, again=True)
        await replay.result(timeout=60)
    assert traces.tree == [
        "send mail",
        "  process mail #1 succeeded/succeeded [creation: send mail]",
        "    smtp",
        "replay button",
        "  send mail [replay_of: send mail]",
        "process mail #1 succeeded/succeeded [creation: send mail, replay_of: send mail]",
        "  smtp",
    ]
    original = next(span for span in traces.spans if span.name == "send mail" and span.parent is None)
    replayed = [link.context for link in process_spans(traces.spans)[-1].links]
    assert [context.span_id == original.context.span_id for context in replayed] == [False, True]


async def test_child_run(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, family, mail):
        run = await family.dispatch(Mail())
        await run.result(timeout=60)
    assert traces.tree == [
        "send family",
        "  process family #1 succeeded/succeeded [creation: send family]",
        "    send mail",
        "      process mail #1 succeeded/succeeded [creation: send mail, parent_run: process family #1]",
        "        smtp",
    ]


async def test_failed_dispatch(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, mail, clock=VirtualClock()):
        await mail.dispatch(Mail(), idempotency_key="one", delay=timedelta(hours=1))
        with pytest.raises(aj.IdempotencyConflict):
            await mail.dispatch(Mail(to="eve"), idempotency_key="one")
    assert traces.tree == ["send mail", "send mail ERROR(IdempotencyConflict)"]


@pytest.mark.slow
async def test_worker_lost_on_the_first_attempt(traces: Traces, sqlite_url: str, stores: Stores) -> None:
    async with traces.runtime(sqlite_url, mail).client():
        run = await mail.dispatch(Mail())
    store = await stores.open(sqlite_url)
    dead = WorkerInfo(id="w-dead", host="gone", boot_id="b", pid=1)
    await store.workers.register(dead)
    [result] = await store.attempts.claim_due([ClaimRequest(queue="default", jobs={"mail": 1}, limit=1)], dead.id)
    [claim] = result.claims
    await store.workers.unregister(dead.id)
    async with traces.runtime(sqlite_url, mail) as runtime:
        await mail.handle(run.id).result(timeout=60)
        lost, succeeded = await runtime.runs.attempts(run.id)
    assert traces.tree == [
        "send mail",
        "  process mail #1 lost/retrying ERROR(WorkerLost) [creation: send mail]",
        "  process mail #2 succeeded/succeeded [creation: send mail, previous_attempt: process mail #1]",
        "    smtp",
    ]
    first, second = process_spans(traces.spans)
    assert first.start_time == int(claim.claimed_at.timestamp() * 1e9)
    assert (first.attributes or {})["actorjobs.worker.id"] == "w-dead"
    assert [lost.span_id, succeeded.span_id] == [f"{span.context.span_id:016x}" for span in (first, second)]


@pytest.mark.slow
async def test_worker_lost_on_a_retry(traces: Traces, sqlite_url: str, stores: Stores) -> None:
    async with traces.runtime(sqlite_url, late) as runtime:
        run = await late.dispatch(Mail(), tenant="acme")
        while (await runtime.runs.get(run.id)).state is not aj.RunState.RETRYING:
            await asyncio.sleep(0.01)
    async with traces.runtime(sqlite_url, late).client() as client:
        await client.runs.reschedule(run.id, datetime.now(UTC))
    store = await stores.open(sqlite_url)
    dead = WorkerInfo(id="w-dead", host="gone", boot_id="b", pid=1)
    await store.workers.register(dead)
    request = ClaimRequest(queue="default", jobs={"late": 1}, limit=1)
    while not (await store.attempts.claim_due([request], dead.id))[0].claims:
        await asyncio.sleep(0.05)
    await store.workers.unregister(dead.id)
    async with traces.runtime(sqlite_url, late):
        await late.handle(run.id).result(timeout=60)
    assert traces.tree == [
        "send late",
        "  process late #1 failed/retrying ERROR(ConnectionError) [creation: send late]",
        "  process late #2 lost/retrying ERROR(WorkerLost) [creation: send late, previous_attempt: process late #1]",
        "  process late #3 succeeded/succeeded [creation: send late, previous_attempt: process late #2]",
    ]
    assert {(span.attributes or {}).get("actorjobs.tenant.id") for span in traces.spans} == {"acme"}


async def test_lost_attempt_of_an_untraced_run_records_its_own_trace(traces: Traces, sqlite_url: str) -> None:
    clock = VirtualClock()
    async with traces.runtime(sqlite_url, mail, clock=clock).client() as client:
        claim = await claim_new_run(client.store, "gone")
    async with traces.runtime(sqlite_url, mail, clock=clock) as runtime:
        await clock.settle()
        [lost] = await runtime.runs.attempts(claim.run_id)
    [span] = process_spans(traces.spans)
    assert lost.trace_id == f"{span.context.trace_id:032x}"


async def _get_run(traces: Traces, url: str, run_id: str) -> aj.types.Run:
    async with traces.runtime(url, mail).client() as runtime:
        return await runtime.runs.get(run_id)
