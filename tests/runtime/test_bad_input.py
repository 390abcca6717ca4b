"""Tests that invalid input raises a typed error, writes nothing, and does no harm."""

from __future__ import annotations

import asyncio
import dataclasses
import enum
import inspect
import re
import uuid
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, field_validator

import actorjobs as aj
from actorjobs._jobs.dispatch.envelopes import Envelopes
from actorjobs.testing import RecordingDispatcher
from tests.conftest import MakeRuntime

ONCE = aj.Retry(attempts=1)
SECRET = "hunter2"


class Work(BaseModel):
    n: int = 0
    text: str = ""


@aj.job("bad:work", queue="work", retry=ONCE)
async def work(payload: Work) -> int:
    return payload.n


@aj.job("bad:plain", queue="work", retry=ONCE)
async def plain(n: int) -> int:
    return n


class WorkClass(aj.Job[Work, int]):
    name = "bad:class"
    queue = "work"

    async def perform(self, payload: Work, ctx: aj.JobContext) -> int:
        return payload.n


reference = aj.JobRef("bad:elsewhere", Work, int, queue="work")

# --- dispatch options ------------------------------------------------------------------------------------------------

LATER = datetime.now(UTC) + timedelta(hours=1)
DELAYS = [-1, -0.0, float("nan"), float("inf"), 1e300, True, "5", timedelta.max, timedelta(-1), timedelta(days=366)]
BAD_OPTIONS: dict[str, list[Any]] = {
    "delay": DELAYS,
    "run_at": [datetime(2030, 1, 1), datetime(1, 1, 1, tzinfo=UTC), "2030-01-01T00:00Z", 5, LATER.date()],  # noqa: DTZ001
    "priority": [-1, 10, 300, "high", 4.0, True],
    "timeout": [0, -1, float("inf"), float("nan"), "5", True, timedelta(0)],
    "expires_in": [0, -1, float("inf"), "5"],
    "retention": [0, -1, float("inf"), timedelta(days=4000)],
    "retry": [3, "3", {"attempts": 3}],
    "idempotency_key": ["", "k" * 10_240, "a\0b", 5, "\ud800", "a\nb"],
    "queue": ["", "amq.direct", "q" * 256, "a/b", "a#b", "a\nb", "🦆", "Work", 5, "wrok"],
    "tenant": ["", "t" * 129, "a\0b", 5.0, True],
    "tags": ["tag", [""], [5], ["t" * 65], [f"t{n}" for n in range(21)]],
    "meta": [[1], "text", {"n": float("nan")}, {"x": "y" * 20_000}, {5: 1}],
    "unique": [True, "email", {"by": None}, aj.Unique(("missing",))],
    "tx": ["begin", 5],
    "dely": [5],
}
CASES = [(name, value) for name, values in BAD_OPTIONS.items() for value in values]


def entry_points(runtime: aj.Runtime, options: dict[str, Any]) -> Iterator[Callable[[], Awaitable[Any]]]:
    yield lambda: work.dispatch(Work(), **options)
    yield lambda: work.options(**options).dispatch(Work())
    yield lambda: plain.options(**options).dispatch(1)
    yield lambda: WorkClass.dispatch(Work(), **options)
    yield lambda: runtime.dispatch(work, Work(), **options)
    yield lambda: asyncio.to_thread(lambda: work.dispatch_sync(Work(), **options))
    if options.get("queue") != "wrok":  # The queue of a remote job cannot be checked locally.
        yield lambda: reference.dispatch(Work(), **options)
    if "queue" not in options:
        yield lambda: work.dispatch_to("work", Work(), **options)
    if "tx" not in options and options.get("queue") != "wrok":

        async def built() -> None:
            runtime.envelope("bad:work", {"n": 1}, **options)

        yield built


@pytest.fixture
async def runtime(make_runtime: MakeRuntime) -> Any:
    async with make_runtime(work, plain, WorkClass, queues={"work": 2}).client() as runtime:
        yield runtime


async def assert_nothing_written(runtime: aj.Runtime) -> None:
    assert len(await runtime.runs.list()) == 0
    handle = await work.dispatch(Work())
    assert (await handle.run()).state is aj.RunState.QUEUED


@pytest.mark.slow_variants
@pytest.mark.parametrize(("name", "value"), CASES, ids=[f"{name}-{index}" for index, (name, _) in enumerate(CASES)])
async def test_invalid_option_is_rejected_at_every_entry_point(runtime: aj.Runtime, name: str, value: Any) -> None:
    expected = aj.errors.UnknownQueue if value == "wrok" else aj.InvalidOption
    for dispatch in entry_points(runtime, {name: value}):
        with pytest.raises(expected) as raised:
            await dispatch()
        assert 10 < len(str(raised.value)) < 400
    await assert_nothing_written(runtime)


async def test_rejects_delay_combined_with_run_at(runtime: aj.Runtime) -> None:
    options = {"delay": 5, "run_at": LATER}
    envelope = work.envelope(Work()).model_copy(update=options)
    for dispatch in (
        *entry_points(runtime, options),
        lambda: runtime.dispatch(envelope),
        lambda: runtime.dispatch_many([envelope]),
    ):
        with pytest.raises(aj.InvalidOption, match="delay= and run_at="):
            await dispatch()
    await assert_nothing_written(runtime)


BAD_ENVELOPE_FIELDS: dict[str, list[Any]] = {
    "delay": [-1.0, 1e300, float("nan"), float("inf")],
    "priority": [-1, 10],
    "queue": ["", "amq.x", "a b", "wrok"],
    "max_attempts": [0, -1, 10**9],
    "timeout": [0.0, -1.0, float("inf")],
    "version": [-1, 0, 2**31],
    "id": ["", "../x", "x" * 10_240, "00000000-0000-7000-8000-00000000000G"],
    "traceparent": ["00-0-0-0", "x" * 10_240, f"00-{'0' * 32}-{'0' * 16}-01"],
    "idempotency_key": ["", "k" * 300, "a\0b"],
    "retry": [{"attempts": 0}, {"backoff": "soon"}, {"unknown": 1}],
    "unique": [{"by": []}, {"wile": 1}],
    "tenant": ["", "t" * 200, "\ud800"],
    "payload": [{"n": "many"}, [1], None, {"n": float("nan")}],
    "meta": [{"n": float("nan")}],
    "constructor_args": [{"unknown": 1}],
    "tags": [("t" * 5000,)],
}
ENVELOPE_CASES = [(name, value) for name, values in BAD_ENVELOPE_FIELDS.items() for value in values]


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("name", "value"), ENVELOPE_CASES, ids=[f"{name}-{n}" for n, (name, _) in enumerate(ENVELOPE_CASES)]
)
async def test_manually_built_envelope_is_validated(runtime: aj.Runtime, name: str, value: Any) -> None:
    fields: dict[str, Any] = {"job": "bad:work", "queue": "work", "payload": {"n": 1}}
    good = aj.Envelope(**fields)
    for bad in (aj.Envelope(**fields | {name: value}), work.envelope(Work()).model_copy(update={name: value})):
        with pytest.raises((aj.InvalidOption, aj.PayloadInvalid, aj.errors.UnknownQueue)):
            await runtime.dispatch(bad)
        with pytest.raises((aj.InvalidOption, aj.PayloadInvalid, aj.errors.UnknownQueue), match="Envelope 1"):
            await runtime.dispatch_many([good, bad, good])
    await assert_nothing_written(runtime)


async def test_dispatch_many_requires_a_list_of_envelopes(runtime: aj.Runtime) -> None:
    with pytest.raises(aj.InvalidOption, match="Envelope 0"):
        await runtime.dispatch_many([1])  # type: ignore[list-item]
    with pytest.raises(aj.InvalidOption, match="Expected a list of envelopes"):
        await runtime.dispatch_many(work.envelope(Work()))  # type: ignore[arg-type]


async def test_payloads_of_an_outdated_reference_are_validated_in_bulk(runtime: aj.Runtime) -> None:
    class Outdated(BaseModel):
        n: str

    envelopes = aj.JobRef("bad:work", Outdated, int, queue="work").envelopes([Outdated(n="1"), Outdated(n="x")])
    with pytest.raises(aj.PayloadInvalid, match="Envelope 1"):
        await runtime.dispatch_many(envelopes)
    async with runtime.batch("outdated") as batch:
        with pytest.raises(aj.PayloadInvalid, match="Envelope 1"):
            await batch.dispatch_many(envelopes)
    assert not await runtime.runs.list()


async def test_validated_envelopes_are_never_built_in_bulk(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(Envelopes, "__getitem__")
    async with make_runtime(work, defaults=aj.JobDefaults(timeout=60)).client() as runtime:
        await runtime.dispatch_many(work.envelopes([Work(), Work()]))
        async with runtime.batch("valid") as batch:
            await batch.dispatch_many(work.envelopes([Work(), Work()]))
        assert len(await runtime.runs.list()) == 4


async def test_run_key_is_refused_wherever_a_run_id_is_required(runtime: aj.Runtime) -> None:
    await work.options(idempotency_key="k", delay=60).dispatch(Work())
    key: Any = work.key("k")
    refusal = r"runs\.list\(job='bad:work', idempotency_key="
    others = {"reschedule": [datetime.now(UTC)], "handle": ["bad:work"]}
    for name, method in inspect.getmembers(runtime.runs, inspect.ismethod):
        if not name.startswith("_") and "run_id" in inspect.signature(method).parameters:

            async def call(method: Any = method, name: str = name) -> None:
                outcome = method(key, *others.get(name, ()))
                await (outcome if inspect.isawaitable(outcome) else anext(outcome))

            with pytest.raises(aj.InvalidOption, match=refusal):
                await call()
    for job in (work, WorkClass):
        with pytest.raises(aj.InvalidOption, match=refusal):
            job.handle(key)
    with pytest.raises(aj.InvalidOption, match=refusal):
        await RecordingDispatcher().runs.get(key)


@pytest.mark.long
async def test_one_invalid_envelope_rejects_a_hundred_thousand(runtime: aj.Runtime) -> None:
    envelopes = [aj.Envelope(job="bad:work", queue="work", payload={"n": 1}) for _ in range(99_999)]
    envelopes.insert(77_777, aj.Envelope(job="bad:work", queue="work", payload={"n": "x"}))
    with pytest.raises(aj.PayloadInvalid, match="Envelope 77777"):
        await runtime.dispatch_many(envelopes)
    await assert_nothing_written(runtime)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["__init__", "os.system", "Bad:Work", "bad:unknown", "", "a b", "x" * 200])
async def test_a_job_is_found_by_its_name_and_never_imported(runtime: aj.Runtime, name: str) -> None:
    with pytest.raises((aj.errors.UnknownJob, aj.InvalidOption)):
        runtime.envelope(name, {"n": 1})
    with pytest.raises((aj.errors.UnknownJob, aj.InvalidOption)):
        await runtime.perform_envelope(aj.Envelope(job=name, queue="work", payload={}))


async def test_runtime_rejects_calls_from_another_event_loop(runtime: aj.Runtime) -> None:
    def run_on_other_loop(call: Callable[[], Awaitable[Any]]) -> None:
        async def main() -> None:
            await asyncio.wait_for(call(), 60)

        asyncio.run(main())

    calls: list[Callable[[], Awaitable[Any]]] = [
        lambda: work.dispatch(Work()),
        lambda: runtime.dispatch(work, Work()),
        lambda: runtime.dispatch_many([work.envelope(Work())]),
        lambda: runtime.runs.list(),
        lambda: runtime.queues.pause("work"),
    ]
    for call in calls:
        with pytest.raises(aj.InvalidOption, match="on a different event loop"):
            await asyncio.to_thread(run_on_other_loop, call)
    await assert_nothing_written(runtime)


# --- payloads --------------------------------------------------------------------------------------------------------


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")
    n: int
    inner: dict[str, int] = {}


class Color(enum.Enum):
    RED = "red"


class Chosen(BaseModel):
    color: Color


@aj.job("bad:strict", queue="work", retry=ONCE)
async def strict(payload: Strict) -> None: ...


@aj.job("bad:chosen", queue="work", retry=ONCE)
async def chosen(payload: Chosen) -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "payload", "message"),
    [
        ("bad:strict", {"n": 1, "m": 2}, "payload.m:"),
        ("bad:strict", {"n": "1"}, "payload.n:"),
        ("bad:strict", {"n": True}, "payload.n:"),
        ("bad:strict", {"n": 1.0}, "payload.n:"),
        ("bad:strict", {}, "payload.n:"),
        ("bad:strict", {"n": None}, "payload.n:"),
        ("bad:strict", {"n": 1, "inner": {"x": SECRET}}, "inner.x"),
        ("bad:work", {"n": "many"}, "payload.n:"),
        ("bad:work", {"n": 2**70}, "64 bits"),
        ("bad:work", {"text": "a\0b"}, "NUL"),
        ("bad:work", {"text": "\ud800"}, "surrogate"),
        ("bad:chosen", {"color": SECRET}, "color"),
    ],
)
async def test_validation_error_names_the_field_path(
    make_runtime: MakeRuntime, job: str, payload: Any, message: str
) -> None:
    async with make_runtime(strict, work, chosen).client() as runtime:
        with pytest.raises(aj.PayloadInvalid, match=message) as raised:
            runtime.envelope(job, payload)
        assert SECRET not in str(raised.value)


UNUSUAL_NAMES = [
    "__proto__",
    "constructor",
    "__class__",
    "$ref",
    "py/object",
    "!!python/object",
    "a.b",
    "c d",
    "🦆",
    "\u202e",
]


@pytest.mark.slow
async def test_unusual_names_and_text_are_plain_data(make_runtime: MakeRuntime) -> None:
    @aj.job("bad:anything", retry=ONCE)
    async def anything(values: dict[str, Any]) -> dict[str, Any]:
        return values

    values: dict[str, Any] = {name: {name: f"{name}<script>';--\u200b"} for name in UNUSUAL_NAMES}
    async with make_runtime(anything):
        handle = await anything.dispatch(values)
        assert await handle.result(timeout=60) == values
        assert (await handle.run()).payload == {"values": values}


class Raising(BaseModel):
    text: str

    @field_validator("text")
    @classmethod
    def _check(cls, text: str) -> str:
        if text == "error":
            raise RuntimeError(SECRET)
        if text == "exit":
            raise ValueError(f"not {SECRET}")
        return text


@aj.job("bad:raising", retry=ONCE)
async def raising(payload: Raising) -> str:
    return payload.text


@pytest.mark.slow
async def test_validator_exception_is_wrapped_without_its_message(make_runtime: MakeRuntime) -> None:
    async with make_runtime(raising) as runtime:
        with pytest.raises(aj.PayloadInvalid, match="RuntimeError") as raised:
            runtime.envelope("bad:raising", {"text": "error"})
        assert SECRET not in str(raised.value)
        good = await raising.dispatch(Raising(text="fine"))
        assert await good.result(timeout=60) == "fine"


@dataclasses.dataclass
class Point:
    x: int


circular: list[Any] = []
circular.append(circular)
UNSERIALIZABLE = [circular, object(), float("nan"), {1: "a"}, {"a": b"\xff"}, ["a", {"b"}]]


@pytest.mark.slow
@pytest.mark.parametrize("value", UNSERIALIZABLE, ids=["circular", "object", "nan", "number as key", "bytes", "set"])
async def test_unserializable_value_is_rejected_with_its_path(make_runtime: MakeRuntime, value: Any) -> None:
    @aj.job("bad:any", retry=ONCE)
    async def anything(value: Any) -> None: ...

    async with make_runtime(anything).client() as runtime:
        envelope = aj.Envelope(job="bad:any", queue="default", payload={"value": value})
        with pytest.raises(aj.PayloadInvalid):
            await runtime.dispatch(envelope)
        if not isinstance(value, list | dict):
            with pytest.raises(aj.PayloadInvalid, match="value"):
                await anything.dispatch(value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (datetime(2030, 1, 2, tzinfo=UTC), "2030-01-02T00:00:00Z"),
        (uuid.UUID(int=5), str(uuid.UUID(int=5))),
        (Color.RED, "red"),
        (Point(3), {"x": 3}),
        (Decimal("1.50"), "1.50"),
    ],
    ids=repr,
)
async def test_an_untyped_value_is_rejected_as_a_payload_and_converted_as_a_result(
    make_runtime: MakeRuntime, value: Any, stored: Any
) -> None:
    @aj.job("bad:any", retry=ONCE)
    async def anything(data: Any) -> list[Any]:
        return [value]

    async with make_runtime(anything):
        with pytest.raises(aj.PayloadInvalid, match=rf"payload\.data is of type {type(value).__name__}, but would"):
            await anything.dispatch(value)
        assert await (await anything.dispatch(None)).result(timeout=60) == [stored]


@pytest.mark.slow
async def test_outdated_payload_is_dead_lettered_and_can_be_replayed(make_runtime: MakeRuntime) -> None:
    async with make_runtime(queues={"default": 1}).client() as producer:
        handle = await producer.dispatch(aj.Envelope(job="bad:raising", queue="default", payload={"txet": "x"}))
    async with make_runtime(raising) as runtime:
        run = await runtime.runs.wait(handle.id, timeout=60)
        assert (run.state, run.reason, run.payload) == (aj.RunState.DEAD_LETTERED, "permanent", {"txet": "x"})
        assert run.errors[0].name == "PayloadInvalid"
        again = await runtime.runs.replay(handle.id, payload={"text": "y"})
        assert await again.result(timeout=60) == "y"


# --- handler results and errors --------------------------------------------------------------------------------------


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no")

    __repr__ = __str__


class CyclicError(Exception):
    pass


def deep(levels: int) -> Exception:
    error: Exception = ValueError("inner")
    for _ in range(levels):
        error = ExceptionGroup("outer", [error, KeyError("sibling")])
    return error


def cyclic_error() -> Exception:
    first = CyclicError("first")
    second = CyclicError("second")
    first.__cause__ = second
    second.__cause__ = first
    return first


def recurse(levels: int) -> None:
    if levels:
        recurse(levels - 1)
    raise ValueError("from far below")


RAISED: dict[str, Callable[[], BaseException]] = {
    "long": lambda: ValueError("x" * 100_000_000),
    "hostile text": lambda: ValueError("\0\x1b[31m<script>\n\ud800"),
    "unprintable": Unprintable,
    "huge arguments": lambda: ValueError(*range(1_000_000)),
    "nested groups": lambda: deep(100),
    "cyclic causes": cyclic_error,
    "interrupt": KeyboardInterrupt,
    "exit": lambda: SystemExit(3),
    "generator exit": GeneratorExit,
    "base": lambda: BaseException("bare"),
    "stop": lambda: StopIteration(5),
    "canceled": asyncio.CancelledError,
}
RETURNED: dict[str, Callable[[], Any]] = {
    "object": object,
    "nan": lambda: float("nan"),
    "circular": lambda: circular,
    "huge": lambda: "x" * 100_000_000,
    "bytes": lambda: b"bytes",
}


@aj.job("bad:raises", queue="handlers", retry=ONCE)
async def raises(case: str) -> None:
    raise RAISED[case]()


@aj.job("bad:raises-in-thread", queue="handlers", retry=ONCE)
def raises_in_thread(case: str) -> None:
    raise RAISED[case]()


@aj.job("bad:deep", queue="handlers", retry=ONCE)
async def fails_deep() -> None:
    recurse(900)


@aj.job("bad:returns", queue="handlers", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0.01)))
async def returns(case: str) -> Any:
    return RETURNED[case]()


@pytest.fixture
async def handlers(make_runtime: MakeRuntime) -> Any:
    jobs = (raises, raises_in_thread, fails_deep, returns, work)
    async with make_runtime(*jobs, queues={"handlers": 2}) as runtime:
        yield runtime


async def assert_dead_lettered(runtime: aj.Runtime, handle: aj.RunHandle[Any]) -> aj.types.Run:
    run = await runtime.runs.wait(handle.id, timeout=60)
    assert run.state is aj.RunState.DEAD_LETTERED
    assert await (await work.dispatch(Work(n=7))).result(timeout=60) == 7
    return run


@pytest.mark.slow
@pytest.mark.parametrize("case", RAISED)
async def test_any_exception_fails_only_the_attempt(handlers: aj.Runtime, case: str) -> None:
    for job in (raises, raises_in_thread):
        run = await assert_dead_lettered(handlers, await job.dispatch(case))
        [error] = run.errors
        assert len(error.message) < 10_000
        assert len(error.stack) < 40_000
        assert "\0" not in error.message + error.stack
        assert run.attempt == 1


@pytest.mark.slow
async def test_long_stack_is_truncated(handlers: aj.Runtime) -> None:
    run = await assert_dead_lettered(handlers, await fails_deep.dispatch())
    assert run.errors[0].message == "from far below"
    assert len(run.errors[0].stack) < 40_000


@pytest.mark.slow
@pytest.mark.parametrize("case", sorted(RETURNED))
async def test_a_result_that_cannot_be_stored_does_not_fail_the_run(handlers: aj.Runtime, case: str) -> None:
    run = await handlers.runs.wait((await returns.dispatch(case)).id, timeout=60)
    assert (run.state, run.attempt, run.errors[0].name) == (aj.RunState.SUCCEEDED, 1, "ResultInvalid")


# --- definitions -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"jobs": work}, "jobs to be a list"),
        ({"jobs": "bad.jobs"}, "jobs to be a list"),
        ({"queues": ["work"]}, "queues to be a dict"),
        ({"queues": []}, "queues to be a dict"),
        ({"middleware": entry_points}, "middleware to be a list"),
        ({"observers": print}, "observers to be a list"),
        ({"policy": aj.types.Access}, "not a class"),
        ({"policy": 5}, "allows\\(access\\) method"),
    ],
)
def test_argument_of_the_wrong_type_is_named_in_the_error(options: dict[str, Any], message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        aj.Runtime(**options)


@pytest.mark.parametrize("url", ["sqlite://", "sqlite:///", "sqlite:///:memory:"])
async def test_rejects_in_memory_store(url: str) -> None:
    with pytest.raises(aj.InvalidOption, match="in-memory SQLite database cannot persist runs"):
        async with aj.Runtime(store=url).client():
            pass


@pytest.mark.slow
async def test_worker_logs_failed_attempts(make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", logger="actorjobs")
    async with make_runtime(raises, queues={"handlers": 1}) as runtime:
        handle = await raises.dispatch("hostile text")
        await runtime.runs.wait(handle.id, timeout=60)
    [line] = [record.getMessage() for record in caplog.records if handle.id in record.getMessage()]
    assert line.startswith(f"Run {handle.id} (bad:raises): attempt 1 failed ")
    assert re.search(r" failed after [\d.]+ s \(the run was dead-lettered\): ValueError: ", line)
    assert line.isprintable()


@pytest.mark.slow
async def test_a_handler_that_cancels_its_run_causes_no_warning(
    make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture
) -> None:
    @aj.job("bad:cancels")
    async def cancels() -> None:
        raise aj.Cancel("the order was withdrawn")

    caplog.set_level("INFO", logger="actorjobs")
    async with make_runtime(cancels) as runtime:
        handle = await cancels.dispatch()
        await runtime.runs.wait(handle.id, timeout=60)
    records = [
        (record.levelname, record.exc_text) for record in caplog.records if "was withdrawn" in record.getMessage()
    ]
    assert records == [("INFO", None)]


@pytest.mark.parametrize(("name", "value"), [("limit", -1), ("limit", 1001), ("name", 5), ("cursor", 5)])
async def test_batch_list_rejects_invalid_arguments(runtime: aj.Runtime, name: str, value: Any) -> None:
    with pytest.raises(aj.InvalidOption, match=name):
        await runtime.batches.list(**{name: value})
