"""Tests for building envelopes, dispatching them, and using run handles."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from pydantic import BaseModel, Field

from actorjobs._jobs.declare.classes import Job
from actorjobs._jobs.declare.function import job
from actorjobs._jobs.declare.ref import JobRef
from actorjobs._jobs.dispatch.request import RunHandle, build_request
from actorjobs._jobs.dispatch.routing import bind_handler, dispatching_through
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.options.defaults import JobDefaults, apply_defaults
from actorjobs._jobs.options.unique import Unique
from actorjobs._jobs.tenant import tenant
from actorjobs._model.callback_key import build_callback_key
from actorjobs._model.retry import Exponential, Fixed, Retry
from actorjobs._model.run import Accepted, Envelope, ErrorInfo, HistoryEntry, Run, RunState, parse_trace_id
from actorjobs._model.transaction import Transaction
from actorjobs.errors import InvalidOption, NoRuntime, PayloadInvalid, ResultInvalid, ResultTimeout, RunFailed
from actorjobs.testing import RecordingDispatcher, fake_context

SECRET = "s3cr3t-hunter2"
WHEN = datetime(2030, 1, 1, tzinfo=UTC)


class Welcome(BaseModel):
    email: str
    title: str = Field(default="hello", min_length=3)


class Receipt(BaseModel):
    to: str


@job("mail:welcome", queue="emails", retry=Retry(3), timeout=30, tags=["mail"])
async def welcome(payload: Welcome) -> Receipt:
    return Receipt(to=payload.email)


@job("reports:export")
def export(report_id: int, fmt: str = "pdf") -> str:
    return fmt


class Build(Job[Welcome, Receipt]):
    name = "build:it"
    locale: str = "en"

    async def perform(self, payload: Welcome, ctx: JobContext) -> Receipt:
        return Receipt(to=self.locale)


class Session:
    def in_transaction(self) -> bool:
        return True


class Recorder:
    """A dispatcher that records calls and returns one prepared run."""

    def __init__(self, run: Run | Exception | None = None) -> None:
        self.accepted: list[tuple[Envelope, Transaction | None, str]] = []
        self.calls: list[tuple[Any, ...]] = []
        self.prepared = run

    @property
    def runs(self) -> Recorder:
        return self

    def _has_job(self, job: str) -> bool:
        return True

    async def _submit(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        self.accepted.append((envelope, tx, "async"))
        return Accepted(run_id="run-" + envelope.job, existing=True)

    def _submit_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        self.accepted.append((envelope, tx, "sync"))
        return Accepted(run_id="run-" + envelope.job, existing=False)

    async def get(self, run_id: str) -> Run:
        self.calls.append(("get", run_id))
        return self._run()

    async def wait(self, run_id: str, timeout: float | None) -> Run:
        self.calls.append(("wait", run_id, timeout))
        return self._run()

    async def cancel(self, run_id: str, *, reason: str | None = None, **_options: bool) -> Run:
        self.calls.append(("cancel", run_id, reason))
        return self._run()

    async def _replay_for_handle(
        self, run_id: str, *, delay: Any = None, reason: str | None = None, again: bool = False, force: bool = False
    ) -> str:
        self.calls.append(("replay", run_id, delay, reason, again, force))
        return "replayed"

    async def events(self, run_id: str) -> AsyncIterator[HistoryEntry]:
        yield HistoryEntry(at=WHEN, event=run_id, state=RunState.QUEUED, attempt=0)

    def _run(self) -> Run:
        if isinstance(self.prepared, Exception):
            raise self.prepared
        assert self.prepared is not None
        return self.prepared


@pytest.fixture
def recorder() -> Iterator[Recorder]:
    recorder = Recorder()
    with dispatching_through(recorder):
        yield recorder


def make_run(state: RunState = RunState.SUCCEEDED, **fields: Any) -> Run:
    values: dict[str, Any] = dict.fromkeys(Run.__dataclass_fields__)
    values |= {"id": "r1", "job": "mail:welcome", "state": state, "attempt": 1, "errors": ()}
    return Run(**(values | fields))


# --- envelopes -------------------------------------------------------------------------------------------------------


def test_envelope_includes_declared_options() -> None:
    envelope = welcome.envelope(Welcome(email="a"))
    assert (envelope.job, envelope.queue, envelope.payload) == (
        "mail:welcome",
        "emails",
        {"email": "a", "title": "hello"},
    )
    assert (envelope.max_attempts, envelope.timeout, envelope.tags) == (3, None, ("mail",))
    assert envelope.script == f"{__name__}:welcome"
    assert (envelope.priority, envelope.retry, envelope.parent, envelope.tenant) == (4, None, None, None)
    assert (envelope.delay, envelope.run_at, envelope.meta, envelope.constructor_args) == (None, None, {}, {})


def test_dispatch_options_override_job_options() -> None:
    envelope = welcome.envelope(
        Welcome(email="a"),
        delay=timedelta(minutes=5),
        queue="bulk",
        priority=9,
        idempotency_key="w:42",
        tenant="acme",
        retry=Retry(8, Fixed(1), max_elapsed=60),
        timeout=1,
        expires_in=2,
        retention=3,
        tags=["x"],
        meta={"a": 1},
    )
    assert (envelope.delay, envelope.queue, envelope.priority) == (300, "bulk", 9)
    assert (envelope.idempotency_key, envelope.tenant) == ("w:42", "acme")
    assert envelope.max_attempts == 8
    assert envelope.retry is not None
    assert Retry.from_json(envelope.retry) == Retry(8, Fixed(1), max_elapsed=60)
    assert (envelope.timeout, envelope.expires_in, envelope.retention) == (1, 2, 3)
    assert (envelope.tags, envelope.meta) == (("x",), {"a": 1})
    assert welcome.envelope(Welcome(email="a"), run_at=WHEN).run_at == WHEN


def test_an_envelope_survives_json() -> None:
    envelope = Build.build(locale="de").envelope(Welcome(email="a"), run_at=WHEN, retry=Retry(2), tags=["a"])
    assert Envelope.model_validate_json(envelope.model_dump_json()) == envelope


def test_later_options_override_earlier_ones() -> None:
    bulk = welcome.options(queue="bulk", delay=5).options(delay=6, priority=1)
    envelope = bulk.envelope(Welcome(email="a"), priority=2)
    assert (envelope.queue, envelope.delay, envelope.priority) == ("bulk", 6, 2)
    assert welcome.envelope(Welcome(email="a")).queue == "emails"
    assert export.options(delay=5, queue="q").envelope(7, fmt="csv").delay == 5
    assert Build.options(delay=5).envelope(Welcome(email="a")).delay == 5


def test_invalid_options_are_rejected_immediately() -> None:
    for action in (
        lambda: welcome.options(delay=-1),
        lambda: export.options(dely=3),  # type: ignore[call-arg]
        lambda: Build.options(priority=77),
        lambda: welcome.envelope(Welcome(email="a"), retry=Retry(on=OSError)),
        lambda: welcome.options(delay=1).envelope(Welcome(email="a"), run_at=WHEN),
    ):
        with pytest.raises(InvalidOption):
            action()


def test_every_envelope_has_its_own_id_and_trace() -> None:
    first, second = (welcome.envelope(Welcome(email="a")) for _ in range(2))
    assert first.id != second.id
    assert first.trace_id != second.trace_id
    assert re.fullmatch(r"00-[0-9a-f]{32}-[0-9a-f]{16}-01", first.traceparent or "")


def test_schedule_is_an_alias_of_envelope() -> None:
    assert welcome.schedule(Welcome(email="a"), delay=1).delay == 1
    assert export.schedule(7).payload == {"report_id": 7, "fmt": "pdf"}
    assert Build.schedule(Welcome(email="a")).job == "build:it"


def test_envelope_uses_the_current_tenant() -> None:
    with tenant("acme"):
        assert welcome.envelope(Welcome(email="a")).tenant == "acme"
        assert welcome.envelope(Welcome(email="a"), tenant="other").tenant == "other"
        assert export.envelope(1).tenant == "acme"
    with tenant("a\x00"), pytest.raises(InvalidOption, match="tenant"):
        welcome.envelope(Welcome(email="a"))


async def test_envelope_continues_the_trace_of_the_running_handler() -> None:
    context = fake_context()
    bind_handler(context, RecordingDispatcher())
    envelope = welcome.envelope(Welcome(email="a"))
    assert envelope.trace_id == context.trace_id == parse_trace_id(context.traceparent)
    assert envelope.parent == context.run_id


def test_a_payload_is_validated_before_anything_else() -> None:
    with pytest.raises(PayloadInvalid, match=r"payload\.title: String should have at least 3 characters"):
        welcome.envelope(Welcome.model_construct(email=SECRET, title="x"))
    with pytest.raises(PayloadInvalid, match="Expected a payload of type Welcome, got Receipt"):
        welcome.envelope(Receipt(to=SECRET))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((), {}, "payload: missing a required argument: 'report_id'"),
        ((1, "a", 2), {}, "payload: too many positional arguments"),
        ((1,), {"report_id": 1}, "payload: multiple values for argument 'report_id'"),
        ((1,), {"format": SECRET}, "payload: got an unexpected keyword argument 'format'"),
        ((1,), {"delay": 5}, "Set dispatch options first, as in .options(delay=...).dispatch(...)."),
        ((SECRET,), {}, "payload.report_id: Input should be a valid integer"),
        ((1,), {"fmt": 5}, "payload.fmt: Input should be a valid string"),
        ((True,), {"fmt": SECRET + "\x00"}, "payload.fmt contains a NUL"),
    ],
)
def test_rejects_invalid_plain_arguments(args: Any, kwargs: Any, message: str) -> None:
    with pytest.raises(PayloadInvalid) as raised:
        export.envelope(*args, **kwargs)
    assert message in str(raised.value)
    assert SECRET not in str(raised.value)
    assert raised.value.__cause__ is None


def test_an_envelope_carries_no_transaction() -> None:
    for action in (
        lambda: welcome.envelope(Welcome(email="a"), tx=Session()),  # type: ignore[call-arg]
        lambda: export.options(tx=Session()).envelope(1),
        lambda: Build.options(tx=Session()).envelope(Welcome(email="a")),
    ):
        with pytest.raises(InvalidOption, match="An envelope cannot hold a transaction"):
            action()


# --- dispatching -----------------------------------------------------------------------------------------------------


async def test_dispatch_uses_the_current_dispatcher(recorder: Recorder) -> None:
    session = Session()
    run = await welcome.dispatch(Welcome(email="a"), delay=1, tx=session)
    await export.options(tx=session).dispatch(7)
    await Build.dispatch(Welcome(email="a"))
    await Build.build(locale="de").dispatch(Welcome(email="a"))
    assert (run.id, run.existing) == ("run-mail:welcome", True)
    assert [(envelope.job, tx, mode) for envelope, tx, mode in recorder.accepted] == [
        ("mail:welcome", session, "async"),
        ("reports:export", session, "async"),
        ("build:it", None, "async"),
        ("build:it", None, "async"),
    ]
    assert [envelope.constructor_args for envelope, _, _ in recorder.accepted[2:]] == [
        {"locale": "en"},
        {"locale": "de"},
    ]


async def test_dispatch_to_names_the_queue(recorder: Recorder) -> None:
    await welcome.dispatch_to("bulk", Welcome(email="a"), delay=1)
    await export.dispatch_to("bulk", 7, fmt="csv")
    await Build.dispatch_to("bulk", Welcome(email="a"))
    assert [envelope.queue for envelope, _, _ in recorder.accepted] == ["bulk"] * 3
    with pytest.raises(InvalidOption, match="already specifies the queue"):
        await welcome.dispatch_to("bulk", Welcome(email="a"), queue="other")
    with pytest.raises(InvalidOption, match="A queue name must"):
        await export.dispatch_to("No Queue", 7)


def test_dispatch_sync_uses_the_sync_dispatcher_method(recorder: Recorder) -> None:
    assert welcome.dispatch_sync(Welcome(email="a")).existing is False
    assert export.dispatch_sync(7).id == "run-reports:export"
    assert Build.dispatch_sync(Welcome(email="a")).id == "run-build:it"
    assert {mode for _, _, mode in recorder.accepted} == {"sync"}


async def test_dispatch_without_a_runtime_raises() -> None:
    with pytest.raises(NoRuntime, match="'mail:welcome'"):
        await welcome.dispatch(Welcome(email="a"))
    with pytest.raises(NoRuntime):
        await welcome.handle("x").run()


def test_build_request_accepts_every_dispatchable() -> None:
    envelope = welcome.envelope(Welcome(email="a"))
    session = Session()
    assert build_request(welcome, Welcome(email="a"), delay=1).envelope.delay == 1
    assert build_request(export, 7, fmt="csv").envelope.payload == {"report_id": 7, "fmt": "csv"}
    assert build_request(Build, Welcome(email="a")).envelope.job == "build:it"
    assert build_request(Build.build(locale="x"), Welcome(email="a")).envelope.constructor_args == {"locale": "x"}
    assert build_request(envelope, tx=session).envelope is envelope
    assert build_request(envelope, tx=session).tx is session
    for invalid in (5, "mail:welcome", None, Welcome, object()):
        with pytest.raises(InvalidOption, match="Expected a job or an envelope to dispatch"):
            build_request(invalid)
    with pytest.raises(InvalidOption, match="tx must be"):
        build_request(envelope, tx="nonsense")


# --- references ------------------------------------------------------------------------------------------------------


def test_a_reference_dispatches_what_another_service_implements() -> None:
    reference = JobRef("mail:welcome", Welcome, Receipt, queue="emails")
    envelope = reference.envelope(Welcome(email="a"), delay=1)
    assert (envelope.job, envelope.queue, envelope.script, envelope.delay) == ("mail:welcome", "emails", None, 1)
    assert "timeout" not in envelope.model_fields_set
    assert repr(reference) == "<reference to job 'mail:welcome'>"


@pytest.mark.parametrize(
    ("args", "queue", "message"),
    [
        (("Bad", Welcome, None), "q", "A job name must"),
        (("a:b", int, None), "q", "The payload of a JobRef must be a Pydantic model"),
        (("a:b", list[int], None), "q", "The payload of a JobRef must be a Pydantic model"),
        (("a:b", None, None), "q", "The payload of a JobRef must be a Pydantic model"),
        (("a:b", Welcome, Session), "q", "Cannot serialize the type declared for result as JSON"),
        (("a:b", Welcome, None), "No Queue", "A queue name must"),
    ],
)
def test_rejects_invalid_reference(args: Any, queue: str, message: str) -> None:
    with pytest.raises(InvalidOption, match=message):
        JobRef(*args, queue=queue)


# --- handles ---------------------------------------------------------------------------------------------------------


async def test_result_is_decoded_to_its_declared_type() -> None:
    recorder = Recorder(make_run(result={"to": "a"}))
    with dispatching_through(recorder):
        assert await welcome.handle("r1").result(timeout=timedelta(seconds=2)) == Receipt(to="a")
        assert await (await welcome.dispatch(Welcome(email="a"))).result() == Receipt(to="a")
    assert recorder.calls == [("wait", "r1", 2.0), ("wait", "run-mail:welcome", None)]


async def test_rejects_result_that_no_longer_matches_its_type() -> None:
    with dispatching_through(Recorder(make_run(result={"other": SECRET}))), pytest.raises(ResultInvalid) as raised:
        await welcome.handle("r1").result()
    assert str(raised.value) == "result.to: Field required"


@pytest.mark.parametrize(
    ("run", "message"),
    [
        (
            make_run(
                RunState.DEAD_LETTERED,
                attempt=2,
                errors=(ErrorInfo(name="A", message="first"), ErrorInfo(name="ValueError", message="boom")),
            ),
            "Run r1 of 'mail:welcome' was dead-lettered after 2 attempts: ValueError: boom",
        ),
        (make_run(RunState.CANCELED, reason="user left"), "Run r1 of 'mail:welcome' was canceled: user left"),
        (make_run(RunState.EXPIRED, attempt=0), "Run r1 of 'mail:welcome' has expired."),
    ],
)
async def test_result_raises_if_the_run_did_not_succeed(run: Run, message: str) -> None:
    with dispatching_through(Recorder(run)), pytest.raises(RunFailed) as failure:
        await welcome.handle("r1").result()
    assert str(failure.value) == message
    assert (failure.value.run_id, failure.value.state) == ("r1", run.state)


async def test_result_timeout_is_propagated() -> None:
    with dispatching_through(Recorder(ResultTimeout("late"))), pytest.raises(ResultTimeout):
        await welcome.handle("r1").result(timeout=0)
    with dispatching_through(Recorder(make_run())), pytest.raises(InvalidOption, match="timeout"):
        await welcome.handle("r1").result(timeout=-1)


async def test_a_handle_manages_its_run() -> None:
    run = make_run()
    recorder = Recorder(run)
    with dispatching_through(recorder):
        handle = welcome.handle("r1")
        assert await handle.run() is run
        assert await handle.cancel("enough") is run
        replayed = await handle.replay(delay=timedelta(seconds=5), reason="fixed", again=True)
        assert [entry.event async for entry in replayed.events()] == ["replayed"]
    assert isinstance(replayed, RunHandle)
    assert recorder.calls == [("get", "r1"), ("cancel", "r1", "enough"), ("replay", "r1", 5.0, "fixed", True, False)]
    assert repr(handle) == "<run r1 of 'mail:welcome'>"


async def test_a_handle_from_a_dispatch_stays_with_its_runtime(recorder: Recorder) -> None:
    run = await welcome.dispatch(Welcome(email="a"))
    recorder.prepared = make_run()
    with dispatching_through(None):
        assert await run.run() is recorder.prepared


# --- runtime defaults ------------------------------------------------------------------------------------------------


def test_defaults_apply_only_to_unset_options() -> None:
    defaults = JobDefaults(retry=Retry(9), timeout=timedelta(minutes=1), expires_in=5, retention=6, tags=["d"])
    bare = apply_defaults(defaults, export.envelope(1))
    assert (bare.max_attempts, bare.timeout, bare.expires_in, bare.retention, bare.tags) == (9, None, 5, 6, ("d",))
    full = apply_defaults(defaults, welcome.envelope(Welcome(email="a"), expires_in=77))
    assert (full.max_attempts, full.timeout, full.expires_in, full.retention, full.tags) == (3, None, 77, 6, ("mail",))
    assert apply_defaults(defaults, export.options(retry=Retry(2)).envelope(1)).max_attempts == 2


@pytest.mark.parametrize(
    ("options", "expires_in"),
    [
        ({"unique": Unique(while_="queued", on_conflict="replace")}, None),
        ({"unique": Unique(while_="queued", on_conflict="replace"), "expires_in": 77}, 77),
        ({"unique": Unique(while_="queued")}, 5),
        ({"unique": Unique(on_conflict="replace")}, 5),
    ],
)
def test_default_expiry_skips_only_the_rule_that_keeps_the_latest(options: Any, expires_in: float | None) -> None:
    envelope = apply_defaults(JobDefaults(expires_in=5, retention=6), export.options(**options).envelope(1))
    assert (envelope.expires_in, envelope.retention) == (expires_in, 6)


def test_default_expiry_skips_failure_callbacks() -> None:
    callback = export.envelope(1).model_copy(update={"idempotency_key": build_callback_key("run", 1)})
    assert apply_defaults(JobDefaults(expires_in=5), callback).expires_in is None


def test_defaults_fill_in_a_definition() -> None:
    defaults = JobDefaults(retry=Retry(9, Exponential(base=1)), timeout=60, tags=["d"])
    definition = export._definition.with_defaults(defaults)
    assert (definition.retry, definition.timeout) == (Retry(9, Exponential(base=1)), 60)
    assert welcome._definition.with_defaults(defaults).retry == Retry(3)
    assert welcome._definition.with_defaults(JobDefaults()) is welcome._definition
    assert export._definition.timeout is None


@pytest.mark.parametrize(
    "bad", [{"retry": 5}, {"timeout": 0}, {"expires_in": -1}, {"retention": "x"}, {"tags": "x"}, {"timeout": True}]
)
def test_rejects_invalid_defaults(bad: Any) -> None:
    with pytest.raises(InvalidOption):
        JobDefaults(**bad)
