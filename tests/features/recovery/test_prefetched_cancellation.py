"""A canceled run that a pool has prefetched doesn't start, unless it has to compensate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._engine import crew, fetcher
from actorjobs._worker.maintenance.poll import Poller
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until

started: list[int] = []
gates: list[asyncio.Event] = []


class Mail(BaseModel):
    user: int


@aj.job("mail:block", queue="mail")
async def block() -> None:
    gates.append(asyncio.Event())
    await gates[-1].wait()


@aj.job("mail:send", queue="mail")
async def send(mail: Mail) -> None:
    started.append(mail.user)


@aj.job("mail:send-all", queue="mail", chunk=aj.Chunk(2))
async def send_all(emails: list[Mail]) -> None:
    started.extend(mail.user for mail in emails)


@aj.job("mail:saga", queue="mail")
async def saga(mail: Mail, ctx: aj.DurableContext) -> None:
    started.append(mail.user)
    await ctx.sleep("wait", 3600)


@aj.job("mail:spool", queue="mail")
async def spool(path: Path) -> None:
    await anyio.Path(path).touch()
    await until(path.with_name("released").exists)


@pytest.fixture(autouse=True)
def _always_prefetch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher.Load, "_count_prefetch", lambda _load, _actors: 10)
    monkeypatch.setattr(crew, "PREFETCH_SECONDS", 10 * TIMEOUT_SECONDS)
    started.clear()
    gates.clear()


@asynccontextmanager
async def prefetch(make_runtime: MakeRuntime, job: Any, **queue: Any) -> AsyncIterator[tuple[aj.Runtime, list[str]]]:
    """Yield a runtime whose only actor is busy, and the IDs of the two runs that wait for it."""
    async with make_runtime(block, job, queues={"mail": aj.Queue(concurrency=1, **queue)}, grace=0) as runtime:
        await block.dispatch()
        await until(lambda: gates)
        handles = await runtime.dispatch_many([job.envelope(Mail(user=user)) for user in (1, 2)])
        await until(lambda: runtime.statistics()["mail"].mailbox == (1 if job is send_all else 2))
        yield runtime, [handle.id for handle in handles]


async def wait_for_state(runtime: aj.Runtime, run_id: str) -> str:
    return (await runtime.runs.wait(run_id, TIMEOUT_SECONDS)).state


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("job", "actor", "force"),
    [(send, None, False), (send, None, True), (send, aj.Actor, False), (send_all, None, False), (saga, None, True)],
)
async def test_local_cancellation_needs_no_poll(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, job: Any, actor: Any, force: bool
) -> None:
    monkeypatch.setattr(Poller, "_apply", lambda _poll, _result: None)
    async with prefetch(make_runtime, job, actor=actor) as (runtime, [_, canceled]):
        await runtime.runs.cancel(canceled, force=force)
        gates[0].set()
        assert await wait_for_state(runtime, canceled) == "canceled"
        await until(lambda: started)
        assert started == [1]
        await runtime.runs.retry(canceled)
        await until(lambda: started == [1, 2])


@pytest.mark.slow
@pytest.mark.parametrize(("job", "force"), [(send, False), (send_all, False), (saga, True)])
async def test_poll_releases_a_run_that_another_process_has_canceled(
    make_runtime: MakeRuntime, job: Any, force: bool
) -> None:
    async with prefetch(make_runtime, job) as (runtime, [_, canceled]):
        async with make_runtime(job).client() as client:
            await client.runs.cancel(canceled, force=force)
        assert await wait_for_state(runtime, canceled) == "canceled"
        gates[0].set()
        await until(lambda: started)
        assert started == [1]


async def test_durable_run_starts_in_order_to_compensate(make_runtime: MakeRuntime) -> None:
    async with prefetch(make_runtime, saga) as (runtime, [canceled, _]):
        await runtime.runs.cancel(canceled)
        gates[0].set()
        assert await wait_for_state(runtime, canceled) == "canceled"
        assert 1 in started


@pytest.mark.slow
async def test_isolated_pool_skips_a_canceled_run(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    async with make_runtime(spool, queues={"mail": aj.Queue(concurrency=1, isolation="process")}) as runtime:
        await spool.dispatch(tmp_path / "first")
        await until((tmp_path / "first").exists)
        canceled = await spool.dispatch(tmp_path / "second")
        await until(lambda: runtime.statistics()["mail"].mailbox)
        await canceled.cancel()
        (tmp_path / "released").touch()
        assert await wait_for_state(runtime, canceled.id) == "canceled"
    assert not (tmp_path / "second").exists()
