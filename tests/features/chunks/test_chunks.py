"""Chunks, alone and with the other features."""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Sequence
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.handler.context import split_results
from actorjobs._store.limits import chunks
from actorjobs.testing import fake_context
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.features.chunks.chunked_jobs import InClass, Item, Receipt, in_child, in_thread, on_loop, process
from tests.support.waiting import becomes, until

every_handler = pytest.mark.parametrize("job", [on_loop, in_thread, InClass, in_child], ids=lambda job: job.name)
both_processes = pytest.mark.parametrize("job", [on_loop, in_child], ids=lambda job: job.name)
FOUR = aj.Chunk(4)
ONE_DEAD = ["succeeded", "dead_lettered", "succeeded", "succeeded"]


def make_job(handler: Any = process, chunk: aj.Chunk = FOUR, **options: Any) -> Any:
    return aj.job("chunks:test", chunk=chunk, **options)(handler)


def make_items(count: int = 4, second: str = "") -> list[Item]:
    return [Item(n=n, action=second if n == 1 else "", pin=f"hidden-{n}") for n in range(count)]


async def finish(harness: JobHarness, handles: Sequence[aj.RunHandle[Any]]) -> list[aj.types.Run]:
    async def has_finished() -> bool:
        await harness.advance(1)
        return all([(await handle.run()).finished_at for handle in handles])

    await becomes(has_finished)
    return [await handle.run() for handle in handles]


async def perform(url: str, job: Any, envelopes: Sequence[aj.Envelope], **options: Any) -> list[aj.types.Run]:
    async with JobHarness(job, store=url, **options) as harness:
        return await finish(harness, await harness.runtime.dispatch_many(envelopes))


def calls(runs: Sequence[aj.types.Run]) -> list[list[int]]:
    return sorted(map(list, {tuple(run.result["chunk"]) for run in runs if run.result}))


def states(runs: Sequence[aj.types.Run]) -> list[str]:
    return [run.state for run in runs]


@pytest.mark.slow_variants
@every_handler
async def test_idle_actors_fill_one_chunk_before_starting_another(every_url: str, job: Any) -> None:
    runs = await perform(every_url, job, job.envelopes(make_items(10)), encryption=aj.Keys(aj.Keys.generate()))
    assert [run.result["n"] for run in runs] == list(range(10))
    assert sorted(map(len, calls(runs))) == [2, 4, 4]


async def test_a_chunk_starts_when_it_is_full_or_has_waited(every_url: str) -> None:
    job = make_job(chunk=aj.Chunk(3, wait=5))
    async with JobHarness(job, store=every_url) as harness:
        handles = []
        for item in make_items(5):
            handles.append(await job.dispatch(item))
            await harness.advance(1)
        await harness.advance(2.9)
        assert states([await handle.run() for handle in handles]) == ["succeeded"] * 3 + ["queued"] * 2
        assert not harness.runtime.is_idle  # Otherwise, `--burst` would exit.
        await harness.advance(0.2)
        assert calls([await handle.run() for handle in handles]) == [[0, 1, 2], [3, 4]]
        assert harness.runtime.is_idle


@pytest.mark.slow_variants
@every_handler
async def test_a_returned_exception_fails_only_its_run(sqlite_url: str, job: Any) -> None:
    runs = await perform(sqlite_url, job, job.envelopes(make_items(second="own")))
    assert states(runs) == ONE_DEAD
    assert [run.attempt for run in runs] == [1, 2, 1, 1]


@pytest.mark.slow_variants
@both_processes
async def test_a_shared_error_is_retried_together_and_then_alone(
    every_url: str, job: Any, caplog: pytest.LogCaptureFixture
) -> None:
    runs = await perform(every_url, job, job.envelopes(make_items(second="raise")))
    assert states(runs) == ONE_DEAD
    assert [(run.attempt, run.failures) for run in runs] == [(3, 0), (4, 2), (3, 0), (3, 0)]
    assert calls(runs) == [[0], [2], [3]]
    assert ["rejected" in run.errors[-1].message for run in runs] == [False, True, False, False]
    assert "in process" in runs[1].errors[-1].stack
    assert any("A chunk of" in line and "rejected" in line for line in caplog.messages)
    assert "hidden-" not in repr([run.errors for run in runs]) + caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "action", "state"),
    [
        (on_loop, "fail", "dead_lettered"),
        (on_loop, "skip", "dead_lettered"),
        (on_loop, "sort", "dead_lettered"),
        (in_child, "sort", "dead_lettered"),
        (on_loop, "cancel", "canceled"),
        (in_child, "exit", "dead_lettered"),
    ],
)
async def test_no_run_ends_for_the_fault_of_another(sqlite_url: str, job: Any, action: str, state: str) -> None:
    runs = await perform(sqlite_url, job, job.envelopes(make_items(second=action)))
    assert states(runs) == ["succeeded", state, "succeeded", "succeeded"]
    assert [run.result["n"] for run in runs if run.result] == [0, 2, 3]


@pytest.mark.slow
async def test_only_the_run_that_hangs_times_out(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    async def hang(items: list[Item]) -> None:
        if any(item.action for item in items):
            await asyncio.Event().wait()

    job = make_job(hang, timeout=1, retries=0)
    async with make_runtime(job, clock=clock) as runtime:
        handles = await runtime.dispatch_many(job.envelopes(make_items(second="hang")))
        await clock.advance(5)
        assert states([await handle.run() for handle in handles]) == ONE_DEAD


@pytest.mark.slow
async def test_an_invalid_payload_is_left_out(sqlite_url: str) -> None:
    def upcast(payload: Any, version: int) -> Any:
        return {} if payload["n"] == 1 else payload

    async with aj.Runtime(store=sqlite_url, namespace="old", queues={"default": 1}).client() as client:
        ids = [handle.id for handle in await client.dispatch_many(make_job().envelopes(make_items()))]

    def check_running(items: list[Item], ctx: aj.JobContext) -> list[Receipt | Exception]:
        assert runtime._session.worker.executor.running.keys() == set(ids)  # Any other claim is released as orphaned.
        return process(items, ctx)

    job = make_job(check_running, version=2, upcast=upcast, retries=0)
    runtime = aj.Runtime(store=sqlite_url, namespace="old", jobs=[job])
    async with runtime:
        runs = [await runtime.runs.wait(run_id, 60) for run_id in ids]
    assert states(runs) == ONE_DEAD
    assert calls(runs) == [[0, 2, 3]]


@pytest.mark.slow
@pytest.mark.parametrize(("canceled", "state"), [(3, "succeeded"), (4, "canceled")])
async def test_a_call_is_canceled_only_with_all_its_runs(make_runtime: MakeRuntime, canceled: int, state: str) -> None:
    started = asyncio.Event()
    release = asyncio.Event()

    async def wait(items: list[Item]) -> None:
        started.set()
        await release.wait()

    job = make_job(wait)
    async with make_runtime(job) as runtime:
        handles = await runtime.dispatch_many(job.envelopes(make_items()))
        await started.wait()
        for handle in handles[:canceled]:
            await handle.cancel()
        if canceled < 4:
            release.set()
        assert states([await runtime.runs.wait(handle.id, 60) for handle in handles]) == [state] * 4


@pytest.mark.slow
async def test_a_shutdown_releases_every_member(make_runtime: MakeRuntime) -> None:
    started = asyncio.Event()

    async def wait(items: list[Item]) -> None:
        started.set()
        await asyncio.Event().wait()

    async with make_runtime(job := make_job(wait), grace=0) as runtime:
        handles = await runtime.dispatch_many(job.envelopes(make_items()))
        await started.wait()
    async with make_runtime(make_job()) as runtime:
        runs = [await runtime.runs.wait(handle.id, 60) for handle in handles]
    assert [sorted(call) for call in calls(runs)] == [[0, 1, 2, 3]]
    assert [run.failures for run in runs] == [0] * 4


async def test_a_rate_limit_counts_calls(every_url: str) -> None:
    job = make_job(limits=[aj.Rate(1, per=60)])
    async with JobHarness(job, store=every_url) as harness:
        handles = await harness.runtime.dispatch_many(job.envelopes(make_items(12)))
        for expected in (4, 8):
            await harness.advance(40)
            assert states([await handle.run() for handle in handles]).count("succeeded") == expected


async def test_a_concurrency_limit_counts_calls(every_url: str, clock: aj.VirtualClock) -> None:
    sizes: list[int] = []
    release = asyncio.Event()

    async def wait(items: list[Item]) -> None:
        sizes.append(len(items))
        await release.wait()

    job = make_job(wait, limits=[aj.Concurrency(2)])
    async with aj.Runtime(store=every_url, jobs=[job], clock=clock) as runtime:
        await runtime.dispatch_many(job.envelopes(make_items(12)))
        await clock.advance(3)
        seen = list(sizes)
        release.set()
        await until(lambda: sum(sizes) == 12)
    assert seen == [4, 4]


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("by", "expected"),
    [
        ("tenant", [[0, 2, 4], [1, 3, 5]]),
        ("region", [[0, 2], [1], [3, 5], [4]]),
        (lambda item: item.region, [[0, 2], [1], [3, 5], [4]]),
        (("region", "n"), [[n] for n in range(6)]),
        (None, [[0, 1, 2, 3, 4, 5]]),
    ],
)
@pytest.mark.parametrize("delay", [None, 1])
async def test_only_by_none_mixes_tenants(sqlite_url: str, by: Any, expected: Any, delay: int | None) -> None:
    job = make_job(chunk=aj.Chunk(10, by=by))
    items = [Item(n=n, region="eu" if n < 3 else None) for n in range(6)]
    runs = await perform(sqlite_url, job, [job.envelope(item, tenant="ab"[item.n % 2], delay=delay) for item in items])
    assert calls(runs) == expected
    assert [run.result["tenant"] for run in runs] == [by and run.tenant for run in runs]


@pytest.mark.parametrize("old_chunk", [None, aj.Chunk(4, by=None)])
async def test_a_deploy_regroups_waiting_runs(every_url: str, old_chunk: aj.Chunk | None) -> None:
    async def single(item: Item) -> None: ...

    old = make_job(single if old_chunk is None else process, old_chunk)
    async with aj.Runtime(store=every_url, jobs=[old]).client():
        handles = [await old.dispatch(item, tenant="ab"[item.n % 2]) for item in make_items()]
    async with aj.Runtime(store=every_url, jobs=[make_job()]) as runtime:
        assert calls([await runtime.runs.wait(handle.id, 60) for handle in handles]) == [[0, 2], [1, 3]]


@pytest.mark.slow
async def test_mixed_tenants_share_neither_error_messages_nor_logs(sqlite_url: str) -> None:
    job = make_job(chunk=aj.Chunk(4, by=None), retries=0)
    async with JobHarness(job, store=sqlite_url) as harness:
        envelopes = [
            job.envelope(Item(n=0, action=name, region=f"{name}-land"), tenant=name) for name in ("log", "raise")
        ]
        run, _ = await finish(harness, await harness.runtime.dispatch_many(envelopes))
        first, _ = await harness.runtime.runs.attempts(run.id)
        assert first.error.name == "ValueError"
        assert "raise-land" not in repr(first)
        assert [line.message[:5] for line in await harness.runtime.runs.logs(run.id, attempt=1)] == ["own 0"]


@pytest.mark.slow
@both_processes
async def test_logs_are_redacted_with_the_secrets_of_all_members(sqlite_url: str, job: Any) -> None:
    async with JobHarness(job, store=sqlite_url) as harness:
        runs = await finish(harness, await harness.runtime.dispatch_many(job.envelopes(make_items(second="log"))))
        for n, run in enumerate(runs):
            [own] = await harness.runtime.runs.logs(run.id)
            assert own.message.startswith(f"own {n}")
            assert "hidden-" not in own.message


@pytest.mark.slow
@pytest.mark.parametrize("job", [in_thread, in_child], ids=lambda job: job.name)
async def test_each_run_has_its_own_stream_across_retries(sqlite_url: str, job: Any) -> None:
    items = [Item(n=n, action=action) for n, action in enumerate(("stream", "stream", "raise"))]
    async with JobHarness(job, store=sqlite_url) as harness:
        handles = await harness.runtime.dispatch_many(job.envelopes(items))
        await finish(harness, handles)
        assert [[entry.value async for entry in handle.read_stream()] for handle in handles] == [[0], [1], [2]]


async def log_results(ctx: aj.JobContext, call_next: Any) -> Any:
    results = await call_next(ctx)
    ctx.log.warning("Chunk of %d: %s", len(ctx.chunk), [type(result).__name__ for result in results])
    return results


@pytest.mark.slow_variants
@both_processes
async def test_middleware_wraps_the_call_once(sqlite_url: str, job: Any, caplog: pytest.LogCaptureFixture) -> None:
    runs = await perform(sqlite_url, job, job.envelopes(make_items(second="own")), middleware=[log_results])
    assert [message for message in caplog.messages if message.startswith("Chunk of")] == [
        "Chunk of 4: ['Receipt', 'ValueError', 'Receipt', 'Receipt']",
        "Chunk of 1: ['ValueError']",
    ]
    assert runs[1].errors[-1].name == "ValueError"


@pytest.mark.slow
async def test_complete_in_counts_only_after_its_commit(every_url: str) -> None:
    async def insert(items: list[Item], ctx: aj.JobContext) -> list[int]:
        await ctx.chunk[-1].write_stream("inserting")
        async with runtime.store.engine.connect() as connection:
            await ctx.complete_in(connection, [item.n for item in items])
            if not any(item.action for item in items):
                await connection.commit()
        return [-1] * len(items)

    job = make_job(insert, retries=0)
    async with aj.Runtime(store=every_url, jobs=[job]) as runtime:
        for action, results in (("", [0, 1, 2, 3]), ("roll back", [0, None, 2, 3])):
            handles = await runtime.dispatch_many(job.envelopes(make_items(second=action)))
            assert [(await runtime.runs.wait(handle.id, 60)).result for handle in handles] == results
            assert [entry.value async for entry in handles[-1].read_stream()] == ["inserting"]


@pytest.mark.slow
@pytest.mark.parametrize("error", [aj.Fail("rejected"), aj.Fail])
async def test_complete_in_fails_the_runs_whose_result_is_an_error(make_runtime: MakeRuntime, error: Any) -> None:
    async def insert(items: list[Item], ctx: aj.JobContext) -> None:
        async with runtime.store.engine.begin() as connection:
            with pytest.raises(aj.InvalidOption, match="complete together"):
                await ctx.chunk[0].complete_in(connection)
            await ctx.complete_in(connection, [error if item.action else None for item in items])

    async with make_runtime(job := make_job(insert, retries=0)) as runtime:
        handles = await runtime.dispatch_many(job.envelopes(make_items(second="reject")))
        runs = [await runtime.runs.wait(handle.id, 60) for handle in handles]
    assert states(runs) == ONE_DEAD
    assert [run.attempt for run in runs] == [1] * 4


async def test_runs_that_are_not_prepared_in_time_are_released(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._worker.chunks.PREPARE_SECONDS", 0)
    runs = await perform(sqlite_url, on_loop, on_loop.envelopes(make_items()))
    assert calls(runs) == [[0], [1], [2], [3]]
    assert [run.failures for run in runs] == [0] * 4


@pytest.mark.slow
async def test_chunks_are_split_by_bytes_and_by_timeout(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    envelopes = [on_loop.envelope(item, timeout=100 + item.n % 2) for item in make_items()]
    assert calls(await perform(sqlite_url, on_loop, envelopes)) == [[0, 2], [1, 3]]
    monkeypatch.setattr(chunks, "MAX_CHUNK_LENGTH", 2500)
    envelopes = on_loop.envelopes([Item(n=n, region="x" * 1000) for n in range(4)])
    assert calls(await perform(sqlite_url, on_loop, envelopes)) == [[0, 1], [2, 3]]


async def test_the_spans_of_released_runs_end(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.chunks.PREPARE_SECONDS", 0)
    exporter = InMemorySpanExporter()
    processor = SimpleSpanProcessor(exporter)
    started: list[object] = []

    def on_start(span: object, **_: object) -> None:
        started.append(span)

    monkeypatch.setattr(processor, "on_start", on_start)
    provider = TracerProvider()
    provider.add_span_processor(processor)
    await perform(sqlite_url, on_loop, on_loop.envelopes(make_items()), tracer_provider=provider)
    assert len(exporter.get_finished_spans()) == len(started)


async def test_the_span_of_a_call_links_to_the_span_of_each_run(sqlite_url: str) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))

    async def traced(items: list[Item]) -> None:
        provider.get_tracer("test").start_span("query").end()

    job = make_job(traced)
    await perform(sqlite_url, job, job.envelopes(make_items()), tracer_provider=provider)
    spans = {span.name: span for span in exporter.get_finished_spans()}
    members = [span.context for span in exporter.get_finished_spans() if span.name == "process chunks:test"]
    assert len({context.trace_id for context in members}) == 4
    assert [link.context.span_id for link in spans["chunk chunks:test"].links] == [span.span_id for span in members]
    assert spans["query"].parent == spans["chunk chunks:test"].context


@every_handler
async def test_perform_envelope_performs_a_chunk_of_one(job: Any) -> None:
    assert (await aj.Runtime(jobs=[job]).perform_envelope(job.envelope(Item(n=7)))).chunk == [7]


async def test_a_fake_context_stands_for_every_member() -> None:
    async def report(items: list[Item], ctx: aj.JobContext) -> None:
        for item, member in zip(items, ctx.chunk, strict=True):
            await member.progress(1, str(item.n))
        await ctx.dispatch(on_loop, items[0])
        for name in ("idempotency_key", "meta", "state"):
            with pytest.raises(aj.InvalidOption, match=rf"Use ctx.chunk\[i\].{name}"):
                getattr(ctx, name)
        with pytest.raises(aj.InvalidOption, match="belongs to one run"):
            await ctx.checkpoint(page=1)

    ctx = fake_context()
    await make_job(report)(make_items(2), ctx)
    assert ctx.progress_updates == [(1, "0"), (1, "1")]
    assert len(ctx.dispatches) == 1


def test_unsupported_declarations_are_rejected() -> None:
    async def durable(items: list[Item], ctx: aj.DurableContext) -> None: ...
    async def single(item: Item) -> None: ...
    async def scalar(items: list[Item]) -> int: ...

    for arguments, message in (
        ({"handler": durable}, "cannot be combined with durable steps"),
        ({"handler": single}, "must be a list of Pydantic models"),
        ({"handler": scalar}, "result type must be None"),
        ({"limits": aj.Ordered()}, "cannot be combined with Ordered"),
        ({"chunk": 64}, "Expected chunk to be a Chunk"),
        ({"chunk": aj.Chunk(4, by="country")}, "unknown field 'country'"),
    ):
        with pytest.raises(aj.InvalidOption, match=message):
            make_job(**arguments)
    with pytest.raises(aj.InvalidOption, match="is Ordered"):
        aj.Runtime(jobs=[on_loop], queues={"default": aj.Queue(limit=aj.Ordered())})
    with pytest.raises(aj.InvalidOption, match="cannot be combined with constructor arguments"):

        class Localized(InClass):
            name = "chunks:localized"
            locale: str = "en"


class Mail(BaseModel):
    email: str


@pytest.mark.slow_variants
@pytest.mark.parametrize("raises", [True, False])
async def test_members_do_not_store_each_others_data(sqlite_url: str, raises: bool) -> None:
    @aj.job("test:remind")
    async def remind(mail: Mail) -> None: ...

    @aj.job("test:mail", chunk=aj.Chunk(3, wait=10), retry_delay=600)
    async def send(emails: list[Mail], ctx: aj.JobContext) -> list[Exception | None]:
        ctx.log.warning("Sending to %s", emails)
        await remind.options(delay=600).dispatch(emails[1])
        await ctx.dispatch(remind.options(delay=600), emails[1])
        error = ConnectionError("Mailbox ada@example.com is full")
        if raises:
            raise error
        return [error] * len(emails)

    async with JobHarness(send, remind, store=sqlite_url) as harness:
        runtime = harness.runtime
        await runtime.dispatch_many([send.envelope(Mail(email=f"{name}@example.com")) for name in ("ada", "bob")])
        await harness.advance(11)
        assert [run.parent for run in await runtime.runs.list(job="test:remind")] == [None, None]
        export = repr([record async for record in runtime.privacy.export("payload.email=bob@example.com")])
        assert "ConnectionError" in export
        assert "ada@" not in export
        assert (await runtime.privacy.erase("payload.email=ada@example.com", confirm=True)).counts == {"run": 1}


async def test_own_error_and_log_do_not_quote_another_member(sqlite_url: str) -> None:
    @aj.job("test:mail", chunk=aj.Chunk(2, wait=1), retry_delay=600)
    async def send(emails: list[Mail], ctx: aj.JobContext) -> list[Exception | None]:
        error = ConnectionError(f"Mailbox {emails[0].email.title()} is full")
        for member, mail in zip(ctx.chunk, emails, strict=True):
            member.log.warning("Sending to %s", mail.email)
            member.log.warning("Failed", exc_info=error)
        return [ValueError(f"Row {index}: {error}") for index in range(2)]

    async with JobHarness(send, store=sqlite_url) as harness:
        runtime = harness.runtime
        envelopes = [send.envelope(Mail(email=f"{name}@example.com")) for name in ("ada", "bob")]
        ada, _ = await runtime.dispatch_many(envelopes)
        await harness.advance(2)
        assert "is full" in (await ada.run()).errors[0].message
        export = repr([record async for record in runtime.privacy.export("payload.email=bob@example.com")])
        assert "Sending to bob@" in export
        assert "Ada@" not in export
        assert (await runtime.privacy.erase("payload.email=ada@example.com", confirm=True)).counts == {"run": 1}


async def test_healthy_member_keeps_all_of_its_retries(sqlite_url: str) -> None:
    sizes: list[int] = []

    @aj.job("test:mail", chunk=aj.Chunk(2, wait=1), retries=2, retry_delay=5)
    async def send(emails: list[Mail], ctx: aj.JobContext) -> None:
        sizes.append(len(emails))
        if Mail(email="bad") in emails or not ctx.is_last_attempt:
            raise ConnectionError

    async with JobHarness(send, store=sqlite_url) as harness:
        handles = await harness.runtime.dispatch_many([send.envelope(Mail(email=name)) for name in ("good", "bad")])
        await harness.advance(40)
        assert [(await handle.run()).state for handle in handles] == ["succeeded", "dead_lettered"]
    assert sizes == [2, 2, *[1] * 6]


def test_array_counts_as_a_list_of_results() -> None:
    assert split_results(array("d", [0.5, 1.5]), 2) == [0.5, 1.5]
