"""The dispatch pipeline's checks on each of its paths, and its retries during an outage."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context
from types import SimpleNamespace
from typing import Any

import pytest
from opentelemetry import trace
from pydantic import BaseModel
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import actorjobs as aj
from actorjobs._engine.dispatch import DispatchPipeline, DispatchWait, prepare_envelope
from actorjobs._jobs.dispatch.envelopes import Envelopes
from actorjobs._jobs.dispatch.routing import bind_handler, dispatching_in
from actorjobs._jobs.middleware import DispatchNext, Hooks, has_applied_middleware
from actorjobs._jobs.options.limits import Rule
from actorjobs._model.run import Accepted, After, Envelope, new_traceparent
from actorjobs.errors import PayloadInvalid, PolicyDenied, StorePermissionDenied, UnknownQueue
from actorjobs.testing import RecordingDispatcher
from tests.support.engine import SettlingClock, build_services, new_context

WAIT = DispatchWait(timeout=10, retention=60)


class Message(BaseModel):
    text: str


@aj.job("dispatch:send", max_size=1024)
async def send(message: Message) -> None: ...


@aj.job("dispatch:urgent", deadline=60)
async def urgent(ctx: aj.DurableContext) -> None: ...


@aj.job("dispatch:limited", limits=aj.Concurrency(1, by="text"))
async def limited(message: Message) -> None: ...


def message(**fields: Any) -> Envelope:
    return send.envelope(Message(text="Hello")).model_copy(update=fields)


def outage(*, may_have_committed: bool = False, kind: type[aj.StoreUnavailable] = aj.StoreUnavailable) -> Exception:
    error = kind("The connection was lost.")
    error.may_have_committed = may_have_committed
    return error


class RecordingTracer:
    """A tracer that marks the envelopes of each span with baggage."""

    is_on = True

    def __init__(self) -> None:
        self.spans: list[tuple[int, bool]] = []
        self.existing: list[str] = []

    @contextmanager
    def trace_dispatch(self, envelopes: Sequence[Envelope], *, is_batch: bool = False) -> Iterator[list[Envelope]]:
        self.spans.append((len(envelopes), is_batch))
        yield [item.model_copy(update={"baggage": "traced"}) for item in envelopes]

    def mark_existing(self, result: Accepted) -> None:
        self.existing.append(result.run_id)


class Dispatches:
    """A pipeline whose writer, store, metrics, and policy record what they receive."""

    def __init__(self, *, policy: bool = False, wait: DispatchWait | None = None, **services: Any) -> None:
        self.clock = SettlingClock()
        self.inserts: list[tuple[Sequence[Envelope], object]] = []
        self.errors: list[Exception] = []
        self.finds_existing = False
        self.is_stopping = False
        self.measured: list[list[Accepted]] = []
        self.services = build_services(SimpleNamespace(dispatches=self), self.clock, **services)
        self.services.registry.add([send, urgent])
        self.notifier: Any = self.services.notifier
        stub: Any = self
        authorize = self.authorize if policy else None
        self.pipeline = DispatchPipeline(self.services, writer=stub, metrics=stub, authorize=authorize, wait=wait)

    @property
    def stored(self) -> list[Envelope]:
        return [item for envelopes, _ in self.inserts for item in envelopes]

    async def authorize(self, envelope: Envelope) -> None:
        if envelope.tenant == "blocked":
            raise PolicyDenied("Denied.")

    async def enqueue_dispatch(self, envelope: Envelope, _on_send: object) -> Accepted:
        [result] = self.insert_in_sync([envelope], "group commit")
        return result

    async def insert_all(self, envelopes: Sequence[Envelope], tx: object, _on_send: object) -> list[Accepted]:
        return self.insert_in_sync(envelopes, tx)

    def insert_in_sync(self, envelopes: Sequence[Envelope], tx: object) -> list[Accepted]:
        self.inserts.append((envelopes, tx))
        if self.errors:
            raise self.errors.pop(0)
        return [Accepted(run_id=item.id, existing=self.finds_existing) for item in envelopes]

    @contextmanager
    def measure_dispatch(self, _envelopes: Sequence[Envelope]) -> Iterator[list[Accepted]]:
        self.measured.append([])
        yield self.measured[-1]

    async def dispatch(self, path: str, *envelopes: Envelope, tx: Any = None) -> Sequence[Accepted]:
        if path == "one":
            return [await self.pipeline.process(envelopes[0], tx)]
        if path == "many":
            return await self.pipeline.process_many(envelopes, tx)
        return self.pipeline.process_in_sync(envelopes, tx or Session(), run_sync=run_without_a_loop)


def run_without_a_loop(make: Callable[[], Awaitable[None]]) -> None:
    for _ in make().__await__():
        pytest.fail("The policy must not suspend in these tests.")


every_path = pytest.mark.parametrize("path", ["one", "many", "sync"])


@every_path
async def test_every_path_checks_the_policy_the_queue_and_the_deadline(path: str) -> None:
    dispatches = Dispatches(policy=True)
    late = urgent.envelope()
    for envelope, kind in (
        (message(tenant="blocked"), PolicyDenied),
        (message(queue="undeclared"), UnknownQueue),
        (late.model_copy(update={"delay": 60.0}), aj.InvalidOption),
        (late.model_copy(update={"run_at": dispatches.clock.now().replace(year=2031)}), aj.InvalidOption),
    ):
        with pytest.raises(kind):
            await dispatches.dispatch(path, envelope)
    assert dispatches.inserts == []
    await dispatches.dispatch(path, Envelope(job="elsewhere", queue="undeclared", delay=60))
    assert len(dispatches.stored) == 1


@every_path
async def test_every_path_stores_the_traced_and_partitioned_envelope_and_measures_it(path: str) -> None:
    tracer = RecordingTracer()
    dispatches = Dispatches(tracer=tracer)
    dispatches.services.registry.add([limited])
    envelope = limited.envelope(Message(text="Hello"))
    results = await dispatches.dispatch(path, envelope)
    [stored] = dispatches.stored
    assert (stored.baggage, bool(stored.partition_key)) == ("traced", True)
    assert (tracer.spans, tracer.existing) == ([(1, path != "one")], [])
    assert dispatches.measured == [results] == [[Accepted(run_id=envelope.id, existing=False)]]


@pytest.mark.parametrize(("path", "count", "marked"), [("one", 1, 1), ("sync", 1, 1), ("sync", 2, 0)])
async def test_span_of_a_single_dispatch_is_marked_if_its_run_exists(path: str, count: int, marked: int) -> None:
    tracer = RecordingTracer()
    dispatches = Dispatches(tracer=tracer)
    dispatches.finds_existing = True
    await dispatches.dispatch(path, *(message() for _ in range(count)))
    assert len(tracer.existing) == marked


@every_path
async def test_dispatch_in_a_transaction_is_announced_after_its_commit(path: str) -> None:
    dispatches = Dispatches()
    dispatches.services.events.start()
    scoped = scoped_session(sessionmaker())
    with scoped() as session:
        await dispatches.dispatch(path, message(), tx=scoped)
        await dispatches.clock.settle()
        assert ([tx for _, tx in dispatches.inserts], dispatches.notifier.notified) == ([session], [])
        session.commit()
    await dispatches.clock.settle()
    assert len(dispatches.notifier.notified) == 1


async def test_several_envelopes_get_their_own_transaction_and_are_announced() -> None:
    dispatches = Dispatches()
    assert await dispatches.dispatch("many") == []
    await dispatches.dispatch("many", message())
    results = await dispatches.dispatch("many", message(), message())
    assert [tx for _, tx in dispatches.inserts] == ["group commit", None]
    [(_, attempts, _)] = dispatches.notifier.notified
    assert [attempt.run_id for attempt in attempts] == [result.run_id for result in results]


async def test_one_invalid_envelope_rejects_all_and_is_named() -> None:
    dispatches = Dispatches()
    with pytest.raises(PayloadInvalid, match=r"^Envelope 1: "):
        await dispatches.dispatch("many", message(), message(payload={}))
    assert dispatches.inserts == []


@pytest.mark.parametrize("path", ["many", "sync"])
async def test_dependent_run_must_be_able_to_start_within_its_deadline(path: str) -> None:
    dependency = message(delay=60.0)
    dependent = urgent.envelope().model_copy(update={"after": (After(id=dependency.id),)})
    with pytest.raises(aj.InvalidOption, match="deadline"):
        await Dispatches().dispatch(path, dependency, dependent)


async def test_replay_skips_only_the_policy() -> None:
    dispatches = Dispatches(policy=True, hooks=Hooks(dispatch_middleware=[add_tag]))
    await dispatches.pipeline.process(message(tenant="blocked"), is_replay=True)
    assert [item.tags for item in dispatches.stored] == [("tagged",)]


async def add_tag(envelope: Envelope, call_next: DispatchNext) -> Accepted:
    return await call_next(envelope.model_copy(update={"tags": (*envelope.tags, "tagged")}))


@pytest.mark.parametrize("path", ["one", "many"])
async def test_middleware_is_applied_once_and_keeps_the_transaction(path: str) -> None:
    dispatches = Dispatches(hooks=Hooks(dispatch_middleware=[add_tag]))
    session = Session()
    assert await dispatches.dispatch("many") == []
    await dispatches.dispatch(path, message(), tx=session)
    has_applied_middleware.set(True)
    await dispatches.dispatch(path, message(), tx=session)
    assert [(item.tags, tx) for [item], tx in dispatches.inserts] == [(("tagged",), session), ((), session)]


async def test_synchronous_transaction_cannot_bypass_middleware() -> None:
    with pytest.raises(aj.InvalidOption, match="middleware"):
        await Dispatches(hooks=Hooks(dispatch_middleware=[add_tag])).dispatch("sync", message())


async def test_changes_by_middleware_are_validated() -> None:
    async def replace_payload(envelope: Envelope, call_next: DispatchNext) -> Accepted:
        return await call_next(envelope.model_copy(update={"payload": {}}))

    async def grow_payload(envelope: Envelope, call_next: DispatchNext) -> Accepted:
        envelope.payload["text"] *= 1000
        return await call_next(envelope)

    for middleware in (replace_payload, grow_payload):
        with pytest.raises(PayloadInvalid):
            await Dispatches().pipeline.process(message(), middleware=[middleware])


@pytest.mark.parametrize("feature", [None, "policy", "another job's limit", "cap", "middleware", "tracer", "by="])
async def test_bulk_envelopes_stay_compact_unless_they_may_come_to_differ(feature: str | None) -> None:
    options: dict[str | None, dict[str, Any]] = {
        "policy": {"policy": True},
        "middleware": {"hooks": Hooks(dispatch_middleware=[add_tag])},
        "tracer": {"tracer": RecordingTracer()},
    }
    dispatches = Dispatches(**options.get(feature, {}))
    if feature in ("another job's limit", "by="):
        dispatches.services.registry.add([limited])
    if feature == "cap":
        dispatches.services.registry.partitions.settings = {"job=dispatch:send": Rule(concurrency=1)}
    job = limited if feature == "by=" else send
    await dispatches.pipeline.process_many(job.envelopes([Message(text="a"), Message(text="b")]))
    [(envelopes, _)] = dispatches.inserts
    assert isinstance(envelopes, Envelopes) is (feature not in ("middleware", "tracer", "by="))


@pytest.mark.parametrize("path", ["one", "many"])
async def test_trace_of_the_caller_is_continued_even_without_spans(path: str) -> None:
    dispatches = Dispatches()
    span = trace.NonRecordingSpan(trace.SpanContext(trace_id=1, span_id=2, is_remote=False))
    envelopes = send.envelopes([Message(text="a"), Message(text="b")])
    with trace.use_span(span):
        if path == "one":
            await dispatches.pipeline.process(envelopes[0])
        else:
            await dispatches.pipeline.process_many(envelopes)
    assert {item.trace_id for item in dispatches.stored} == {f"{1:032x}"}


def test_dispatch_that_has_lost_the_tenant_of_its_attempt_is_denied() -> None:
    def dispatch_after_attempt() -> None:
        ctx = new_context()
        ctx.tenant = "acme"
        with bind_handler(ctx, RecordingDispatcher()):
            pass
        assert prepare_envelope(message(tenant="acme"), registry).tenant == "acme"
        with pytest.raises(aj.PolicyDenied, match="has lost its tenant"):
            prepare_envelope(message(), registry)

    registry = Dispatches().services.registry
    Context().run(dispatch_after_attempt)


async def test_packed_envelopes_are_still_checked() -> None:
    class Other(BaseModel):
        number: int

    pipeline = Dispatches().pipeline
    with pytest.raises(UnknownQueue):
        await pipeline.process_many(send.envelopes([Message(text="a")] * 2, queue="undeclared"))
    with pytest.raises(PayloadInvalid):
        await pipeline.process_many(aj.JobRef("dispatch:send", Other, None).envelopes([Other(number=1)] * 2))


async def test_custom_commit_replaces_the_insert() -> None:
    async def commit(envelopes: Sequence[Envelope]) -> list[Accepted]:
        return [Accepted(run_id="custom", existing=False) for _ in envelopes]

    dispatches = Dispatches()
    [result] = await dispatches.pipeline.process_many([message()], commit=commit)
    assert (result.run_id, dispatches.inserts) == ("custom", [])


def test_envelope_without_a_trace_continues_the_current_trace_or_starts_one() -> None:
    registry = Dispatches().services.registry
    current = new_traceparent()
    own = new_traceparent()
    assert prepare_envelope(message(traceparent=None), registry).traceparent is not None
    with dispatching_in({"traceparent": current}):
        assert prepare_envelope(message(traceparent=None), registry).traceparent == current
        assert prepare_envelope(message(traceparent=own), registry).traceparent == own
    with pytest.raises(PayloadInvalid):
        prepare_envelope(message(payload={}), registry)


@pytest.mark.parametrize(
    ("wait", "fields", "count", "is_repeatable"),
    [
        (WAIT, {}, 2, True),
        (DispatchWait(timeout=10, retention=10), {}, 1, False),
        (DispatchWait(timeout=10, retention=10), {"retention": 11}, 1, True),
        (WAIT, {"retention": 0}, 1, False),
        (WAIT, {"unique": {"on_conflict": "replace"}}, 1, False),
        (WAIT, {"unique": {"on_conflict": "raise"}}, 1, True),
        (WAIT, {"idempotency_key": "key"}, 1, True),
        (WAIT, {"idempotency_key": "key"}, 2, False),
    ],
)
def test_insert_is_repeatable_only_if_it_would_find_its_own_runs(
    wait: DispatchWait, fields: dict[str, Any], count: int, is_repeatable: bool
) -> None:
    envelopes = [*(message() for _ in range(count - 1)), message(**fields)]
    assert wait.is_repeatable(envelopes) is is_repeatable


@pytest.mark.parametrize("may_have_committed", [False, True])
async def test_outage_is_retried_until_the_timeout_and_reports_any_possible_commit(may_have_committed: bool) -> None:
    dispatches = Dispatches(wait=WAIT)
    dispatches.errors = [outage(may_have_committed=may_have_committed), *(outage() for _ in range(100))]
    dispatching = asyncio.create_task(dispatches.pipeline.process(message()))
    await dispatches.clock.advance(0.5)
    assert len(dispatches.inserts) == 3
    await dispatches.clock.advance(9.25)
    assert not dispatching.done()
    await dispatches.clock.advance(0.25)
    error = dispatching.exception()
    assert isinstance(error, aj.StoreUnavailable)
    assert error.may_have_committed is may_have_committed
    assert ("Nothing was dispatched." in str(error)) is not may_have_committed


@pytest.mark.parametrize("may_have_committed", [False, True])
async def test_run_that_an_earlier_try_may_have_created_is_reported_as_new(may_have_committed: bool) -> None:
    dispatches = Dispatches(wait=WAIT)
    dispatches.errors = [outage(may_have_committed=may_have_committed), outage()]
    dispatches.finds_existing = True
    dispatching = asyncio.create_task(dispatches.pipeline.process(message()))
    await dispatches.clock.advance(1)
    assert dispatching.result().existing is not may_have_committed


@pytest.mark.parametrize(
    ("case", "tries"), [("not repeatable", 1), ("not committed", 2), ("denied", 1), ("transaction", 1), ("closing", 1)]
)
async def test_dispatch_is_not_retried_if_that_is_unsafe_or_pointless(case: str, tries: int) -> None:
    dispatches = Dispatches(wait=WAIT)
    kind = StorePermissionDenied if case == "denied" else aj.StoreUnavailable
    dispatches.errors = [outage(may_have_committed=case == "not repeatable", kind=kind)]
    dispatches.is_stopping = case == "closing"
    tx = Session() if case == "transaction" else None
    dispatching = asyncio.create_task(dispatches.pipeline.process(message(retention=0), tx))
    await dispatches.clock.advance(1)
    assert len(dispatches.inserts) == tries
    assert type(dispatching.exception()) is (kind if tries == 1 else type(None))
