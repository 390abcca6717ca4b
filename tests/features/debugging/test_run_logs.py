"""The lines that a handler logs are kept with its attempt."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import structlog
from pydantic import BaseModel, Field
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._codec.redaction import REDACTED
from actorjobs._worker.context import WITHHELD
from tests.conftest import MakeRuntime
from tests.features.isolated_jobs import Card, log_and_hang, pay, pay_isolated
from tests.support.waiting import becomes

shop = logging.getLogger("shop")


@aj.job("logs:say", retries=0)
async def say(ctx: aj.JobContext, lines: list[str], password: str = "") -> None:
    for line in lines:
        ctx.log.info(line)


@aj.job("logs:flaky", retries=30, retry_delay=0)
async def flaky(ctx: aj.JobContext, attempts: int) -> None:
    ctx.log.info("attempt %d", ctx.attempt)
    if ctx.attempt < attempts:
        raise ConnectionError


@aj.job("logs:everywhere", retries=0)
async def everywhere(ctx: aj.JobContext) -> None:
    ctx.log.debug("debug")
    ctx.log.info("context")
    thread = threading.Thread(target=ctx.log.warning, args=("thread",))
    thread.start()
    await asyncio.to_thread(thread.join)
    shop.debug("debug")
    shop.info("info")
    await asyncio.to_thread(shop.warning, "warning")
    logging.getLogger("silenced.client").info("silenced")


@pytest.fixture
def printed() -> Iterator[list[logging.LogRecord]]:
    """Yield the records that reach a handler of an application that logs at WARNING."""
    records: list[logging.LogRecord] = []

    class Collector(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.name in ("shop", "actorjobs.job"):
                records.append(record)

    handler = Collector()
    logging.getLogger("silenced").setLevel(logging.WARNING)
    logging.root.addHandler(handler)
    assert shop.getEffectiveLevel() == logging.getLogger("actorjobs.job").getEffectiveLevel() == logging.WARNING
    yield records
    logging.root.removeHandler(handler)


async def finish(runtime: aj.Runtime, run: aj.RunHandle[Any]) -> list[str]:
    await runtime.runs.wait(run.id, 100)
    return [line.message for line in await runtime.runs.logs(run.id)]


async def stored_logs(runtime: aj.Runtime) -> list[str | None]:
    async with runtime.store.engine.connect() as connection:
        return list(await connection.scalars(text("SELECT log FROM actorjobs_attempts ORDER BY run_id, number")))


@pytest.mark.slow
async def test_first_success_gets_an_attempt_row_only_if_it_logged(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[say]) as runtime:
        assert await finish(runtime, await say.dispatch([])) == []
        assert await stored_logs(runtime) == []
        run = await say.dispatch(['100% "żółć" 🎉\\'])
        assert await finish(runtime, run) == ['100% "żółć" 🎉\\']
        [line] = await runtime.runs.logs(run.id)
        assert (line.attempt, line.level, line.logger) == (1, "INFO", "actorjobs.job")
        [attempt] = await runtime.runs.attempts(run.id)
        assert attempt.outcome is aj.types.Outcome.SUCCEEDED
        assert attempt.actor is not None
        assert [entry.event for entry in await runtime.runs.history(run.id)] == ["accepted", "started", "succeeded"]
        await runtime.runs.delete(run.id)
        assert await stored_logs(runtime) == []
        with pytest.raises(aj.RunNotFound):
            await runtime.runs.logs(run.id)


@pytest.mark.slow
async def test_only_the_last_20_attempts_keep_their_logs(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[flaky]) as runtime:
        run = await flaky.dispatch(23)
        assert await finish(runtime, run) == [f"attempt {number}" for number in range(4, 24)]
        assert [log is None for log in await stored_logs(runtime)] == [True] * 3 + [False] * 20
        assert [line.message for line in await runtime.runs.logs(run.id, attempt=5)] == ["attempt 5"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keep_logs", "kept"),
    [
        ("INFO", ["context", "thread", "info", "warning"]),
        ("debug", ["debug", "context", "thread", "debug", "info", "warning"]),
        (logging.WARNING, ["thread", "warning"]),
        (True, ["context", "thread"]),
        (False, []),
    ],
)
async def test_keep_logs_does_not_change_what_is_printed(
    make_runtime: MakeRuntime, printed: list[logging.LogRecord], keep_logs: Any, kept: list[str]
) -> None:
    async with make_runtime(everywhere, keep_logs=keep_logs) as runtime:
        assert await finish(runtime, await everywhere.dispatch()) == kept
        assert not shop.isEnabledFor(logging.INFO)
    assert [record.getMessage() for record in printed] == ["thread", "warning"]


@pytest.mark.slow
async def test_printed_record_names_the_handler_as_its_source(
    make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "actorjobs.job")
    async with make_runtime(say) as runtime:
        await finish(runtime, await say.dispatch(["hello"]))
    assert [record.funcName for record in caplog.records if record.name == "actorjobs.job"] == ["say"]


@pytest.mark.parametrize("value", ["LOUD", None, 0, 1.5])
def test_invalid_keep_logs_is_rejected(value: Any) -> None:
    with pytest.raises(aj.InvalidOption, match="Expected keep_logs to be True, False, or a level"):
        aj.Runtime(keep_logs=value)


@pytest.mark.slow
async def test_log_keeps_its_first_and_last_lines(make_runtime: MakeRuntime) -> None:
    async with make_runtime(say) as runtime:
        lines = await finish(runtime, await say.dispatch([f"line {number}" for number in range(5000)]))
        [stored] = await stored_logs(runtime)
    assert (lines[0], lines[-1]) == ("line 0", "line 4999")
    assert f"Lines omitted: {5001 - len(lines):,}" in lines
    assert 50_000 < len(stored or "") < 70_000


@pytest.mark.slow
async def test_secret_is_redacted_before_its_line_is_truncated(make_runtime: MakeRuntime) -> None:
    password = "correct-horse-" * 400
    async with make_runtime(say) as runtime:
        lines = await finish(runtime, await say.dispatch([f"using {password}", "x" * 9000], password))
    assert lines[0] == f"using {REDACTED}"
    assert len(lines[1]) <= 4096


class Grant(BaseModel):
    code: str = Field(repr=False)
    padding: str


@pytest.mark.slow
@pytest.mark.parametrize(("padding", "expected"), [(0, f"issued {REDACTED}"), (300_000, WITHHELD)])
async def test_secret_in_a_result_never_reaches_the_log(make_runtime: MakeRuntime, padding: int, expected: str) -> None:
    @aj.job("logs:grant")
    async def grant(ctx: aj.JobContext) -> Grant:
        ctx.log.info("issued correct-horse")
        return Grant(code="correct-horse", padding="x" * padding)

    async with make_runtime(grant) as runtime:
        assert await finish(runtime, await grant.dispatch()) == [expected]


@pytest.mark.slow
async def test_nested_secret_fields_are_redacted(make_runtime: MakeRuntime) -> None:
    @aj.job("logs:headers")
    async def call(ctx: aj.JobContext) -> None:
        ctx.log.info("sent", extra={"requests": [{"Authorization": "Bearer abc", "X-Api-Key": "def", 1: "kept"}]})

    async with make_runtime(call) as runtime:
        [line] = await finish(runtime, await call.dispatch())
    assert line == f"sent requests={[{'Authorization': REDACTED, 'X-Api-Key': REDACTED, 1: 'kept'}]}"


@pytest.mark.slow
async def test_fields_tracebacks_and_bad_calls_are_kept(make_runtime: MakeRuntime) -> None:
    @aj.job("logs:odd")
    async def odd(ctx: aj.JobContext) -> Card:
        ctx.log.info("charged", extra={"amount": 5, "cookie": "abc"})
        ctx.log.info("%d", "not a number")
        ctx.log.info("nul \0 and surrogate \ud800")
        ctx.log.info("returning %s", "result-pin")
        try:
            raise ValueError("declined")
        except ValueError:
            ctx.log.exception("failed")
        return Card(pin="result-pin")

    async with make_runtime(odd) as runtime:
        charged, bad, unstorable, returning, failed = await finish(runtime, await odd.dispatch())
    assert charged == f"charged amount=5 cookie={REDACTED}"
    assert bad.startswith("Cannot format the record logged at test_run_logs.py:")
    assert unstorable == "nul \N{REPLACEMENT CHARACTER} and surrogate ?"
    assert returning == f"returning {REDACTED}"
    assert failed.startswith("failed\nTraceback")
    assert failed.endswith("ValueError: declined")


@pytest.mark.slow
@pytest.mark.parametrize(
    "render", [structlog.stdlib.ProcessorFormatter.wrap_for_formatter, structlog.stdlib.render_to_log_kwargs]
)
async def test_structlog_is_captured(make_runtime: MakeRuntime, render: Any) -> None:
    log = structlog.wrap_logger(shop, [structlog.stdlib.add_log_level, render], structlog.stdlib.BoundLogger)

    @aj.job("logs:structured")
    async def structured() -> None:
        log.info("charged", amount=5, api_key="abcdef")
        log.info("failed", exc_info=ValueError("declined"))

    async with make_runtime(structured, keep_logs="INFO") as runtime:
        charged, failed = await finish(runtime, await structured.dispatch())
    assert charged.startswith(f"charged amount=5 api_key={REDACTED}")
    assert failed.endswith("\nValueError: declined")


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["timeout", "cancel"])
async def test_interrupted_attempt_keeps_its_lines(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, ending: str
) -> None:
    started = asyncio.Event()

    @aj.job("logs:hang", retries=0, timeout=60)
    async def hang(ctx: aj.JobContext) -> None:
        try:
            ctx.log.info("waiting")
            started.set()
            await clock.sleep(600)
        finally:
            ctx.log.info("cleaning up")

    async with make_runtime(hang, clock=clock) as runtime:
        run = await hang.dispatch()
        await started.wait()
        await (clock.advance(61) if ending == "timeout" else run.cancel())
        assert await finish(runtime, run) == ["waiting", "cleaning up"]


@pytest.mark.slow
async def test_complete_in_commits_the_lines_so_far(every_url: str) -> None:
    @aj.job("logs:complete", retries=1, retry_delay=0)
    async def complete(ctx: aj.JobContext) -> None:
        async with AsyncSession(runtime.store.engine) as session:
            ctx.log.info("before")
            await ctx.complete_in(session)
            ctx.log.info("after")
            if ctx.attempt == 1:
                raise ConnectionError
            await session.commit()

    async with aj.Runtime(store=every_url, jobs=[complete]) as runtime:
        assert await finish(runtime, await complete.dispatch()) == ["before", "after", "before"]


@pytest.mark.slow
@pytest.mark.parametrize("job", [pay, pytest.param(pay_isolated, marks=pytest.mark.long)])
async def test_resumed_handler_skips_repeated_lines_and_redacts_its_journal(
    make_runtime: MakeRuntime, job: Any
) -> None:
    async with make_runtime(job) as runtime:
        run = await job.dispatch()
        await becomes(lambda: runtime.runs.logs(run.id))
        await runtime.runs.send(run.id, "card", Card(pin="message-pin"))
        lines = await finish(runtime, run)
    assert lines == ["start", f"issuing {REDACTED}", "issued", f"paying with {REDACTED} and {REDACTED}"]


@pytest.mark.long
async def test_killed_child_process_keeps_its_lines_once(
    make_runtime: MakeRuntime, printed: list[logging.LogRecord]
) -> None:
    async with make_runtime(log_and_hang, keep_logs="INFO") as runtime:
        run = await log_and_hang.dispatch()

        async def has_logged() -> bool:
            return (await run.run()).progress is not None

        await becomes(has_logged)
        await run.cancel()
        assert await finish(runtime, run) == ["from a thread", "hidden", "printed"]
    assert [record.getMessage() for record in printed] == ["printed"]


@pytest.mark.slow
async def test_logs_are_encrypted_rotated_exported_and_erased(every_url: str) -> None:
    @aj.job("logs:look-up")
    async def look_up(ctx: aj.JobContext) -> None:
        ctx.log.info("found\nada@example.com")

    old, new = aj.Keys.generate(), aj.Keys.generate()
    async with aj.Runtime(store=every_url, jobs=[look_up], encryption=aj.Keys(old)) as runtime:
        run = await look_up.dispatch()
        await run.result(100)
        assert "ada@" not in str(await stored_logs(runtime))
    async with aj.Runtime(store=every_url, encryption=aj.Keys(new)).client() as runtime:
        [line] = await runtime.runs.logs(run.id)
        assert aj.Keys(old).ids[0] in line.message
    async with aj.Runtime(store=every_url, jobs=[look_up], encryption=aj.Keys(new, old)).client() as runtime:
        await runtime.rotate_keys()
    async with aj.Runtime(store=every_url, jobs=[look_up], encryption=aj.Keys(new)).client() as runtime:
        [record] = [record async for record in runtime.privacy.export("text=ada@example.com")]
        assert record["found_in"] == ("attempts.log",)
        assert [line.message for line in record["logs"]] == ["found\nada@example.com"]
        await runtime.privacy.erase("text=ada@example.com", confirm=True, reason="request")
        assert await stored_logs(runtime) == []


@pytest.mark.slow
async def test_logs_are_private_to_their_namespace(make_runtime: MakeRuntime) -> None:
    async with make_runtime(say) as runtime:
        run = await say.dispatch(["hello"])
        await run.result(100)
    async with make_runtime(namespace="other").client() as runtime:
        with pytest.raises(aj.RunNotFound):
            await runtime.runs.logs(run.id)
