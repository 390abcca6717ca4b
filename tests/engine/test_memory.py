"""What a handler held in its variables is gone when its attempt is: by counting references, without the collector."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import textwrap
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.worker import isolated_jobs


class Held:
    """What a download or a table of data would be."""


held: list[weakref.ref[Held]] = []


def hold() -> Held:
    new = Held()
    held.append(weakref.ref(new))
    return new


@pytest.fixture(autouse=True)
def without_collector() -> Iterator[None]:
    held.clear()
    gc.disable()
    yield
    gc.enable()


async def all_gone(what: str = "it") -> None:
    """Something was held, and none of it is left."""
    assert held
    deadline = time.monotonic() + 60
    while any(one() is not None for one in held):
        assert time.monotonic() < deadline, f"{what} keeps what was held"
        await asyncio.sleep(0.01)
    held.clear()


# how an attempt may end


def succeed() -> None: ...


def fail() -> None:
    raise ValueError("no luck")


def fail_from() -> None:
    try:
        fail()
    except ValueError as error:
        raise KeyError("no luck") from error


def fail_together() -> None:
    try:
        fail_from()
    except KeyError as error:
        raise ExceptionGroup("no luck", [error, ValueError("either")])  # noqa: B904


def fail_for_good() -> None:
    raise aj.Fail("no luck")


def retry_later() -> None:
    raise aj.RetryLater(0.01)


def snooze() -> None:
    raise aj.Snooze(0.01)


def cancel() -> None:
    raise aj.Cancel("no need")


def leave() -> None:
    raise SystemExit(1)


ENDS = {
    end.__name__: end for end in (succeed, fail, fail_from, fail_together, fail_for_good, retry_later, snooze, cancel)
}
ENDS["leave"] = leave


# and with a frame that holds its own exception


def fail_with_the_last() -> None:
    last = None
    for _ in range(2):
        try:
            fail()
        except ValueError as error:
            last = error
    assert last is not None
    raise last


def fail_with_a_list() -> None:
    errors: list[Exception] = []
    mine = hold()
    try:
        fail()
    except ValueError as error:
        errors.append(error)
    raise ValueError(f"{len(errors)} failures with {mine}")


ENDS_IN_A_CIRCLE: dict[str, Callable[[], None]] = {"the last": fail_with_the_last, "a list": fail_with_a_list}


@aj.job("memory:async", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.01)))
async def on_loop(ctx: aj.JobContext, how: str) -> None:
    mine = hold()
    if ctx.attempt < 3:
        (ENDS | ENDS_IN_A_CIRCLE)[how]()
    del mine


@aj.job("memory:thread", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.01)))
def in_thread(ctx: aj.JobContext, how: str) -> None:
    mine = hold()
    if ctx.attempt < 3:
        (ENDS | ENDS_IN_A_CIRCLE)[how]()
    del mine


both = pytest.mark.parametrize("job", [on_loop, in_thread], ids=["async def", "def"])


@both
async def test_in_a_runtime(make_runtime: MakeRuntime, job: Any) -> None:
    async with make_runtime(job) as runtime:
        for how in (*ENDS, *ENDS_IN_A_CIRCLE):
            await runtime.runs.wait((await job.dispatch(how)).id, timeout=60)
            await all_gone(how)


@both
async def test_performed_here(make_runtime: MakeRuntime, job: Any) -> None:
    """As soon as the caller has let go of the exception, which comes with its traceback."""
    runtime = make_runtime(job)
    for how in ENDS:
        has_traceback = None
        try:
            await runtime.perform_envelope(job.envelope(how))
        except BaseException as error:
            has_traceback = error.__traceback__ is not None
        assert has_traceback == (None if how == "succeed" else True)
        await all_gone(how)


@aj.job("memory:task", retry=aj.Retry(attempts=1))
async def awaits_a_task() -> None:
    mine = hold()
    task = asyncio.create_task(asyncio.to_thread(fail))
    await task
    del mine


@aj.job("memory:late", timeout=0.05, retry=aj.Retry(attempts=1))
async def late() -> None:
    mine = hold()
    await asyncio.sleep(30)
    del mine


@aj.job("memory:late-in-thread", timeout=0.05, retry=aj.Retry(attempts=1))
def late_in_thread(ctx: aj.JobContext) -> None:
    mine = hold()
    while ctx.cancel_reason is None:
        time.sleep(0.01)
    fail_with_the_last()
    del mine


@pytest.mark.parametrize("job", [awaits_a_task, late, late_in_thread], ids=lambda job: job.name)
async def test_a_failed_task_and_time_outs(make_runtime: MakeRuntime, job: Any) -> None:
    async with make_runtime(job) as runtime:
        while not held:  # The attempt can time out before its thread has started.
            await runtime.runs.wait((await job.dispatch()).id, timeout=60)
        await all_gone()


@aj.job("memory:late-and-obedient", timeout=0.05)
def late_and_obedient(ctx: aj.JobContext) -> None:
    mine = hold()
    while True:
        time.sleep(0.01)
        ctx.check_canceled()
        assert mine


@pytest.mark.parametrize("job", [late, late_and_obedient], ids=["async def", "def"])
async def test_a_time_out_of_what_is_performed_here(make_runtime: MakeRuntime, job: Any) -> None:
    while not held:  # The attempt can time out before its thread has started.
        with pytest.raises(TimeoutError):
            await make_runtime(job).perform_envelope(job.envelope())
    await all_gone()


async def test_what_was_given_up_and_fails_after_all(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.attempt.CANCEL_GRACE_SECONDS", 0.05)
    let_go = asyncio.Event()

    @aj.job("memory:zombie", timeout=0.05, retry=aj.Retry(attempts=1))
    async def zombie() -> None:
        mine = hold()
        while not let_go.is_set():
            try:
                await let_go.wait()
            except asyncio.CancelledError:
                continue
        fail_with_the_last()
        del mine

    async with make_runtime(zombie) as runtime:
        run = await runtime.runs.wait((await zombie.dispatch()).id, timeout=60)
        assert run.errors[-1].name == "IgnoredCancellation"
        assert held[0]() is not None
        let_go.set()
        await all_gone()


async def test_in_a_child_process(make_runtime: MakeRuntime) -> None:
    async with make_runtime(isolated_jobs.hold_and_fail):
        handle = await isolated_jobs.hold_and_fail.dispatch()
        assert await handle.result(timeout=60) == [True, True]  # of the two attempts before, in the same process


# what the application keeps


async def test_middleware_sees_the_traceback_and_may_keep_the_exception(make_runtime: MakeRuntime) -> None:
    kept: list[tuple[BaseException, bool]] = []

    async def keeping(ctx: aj.JobContext, call_next: Any) -> Any:
        try:
            return await call_next(ctx)
        except BaseException as error:
            kept.append((error, error.__traceback__ is not None))
            raise

    async with make_runtime(in_thread, middleware=[keeping]) as runtime:
        run = await runtime.runs.wait((await in_thread.dispatch("fail_from")).id, timeout=60)
        await all_gone()
    assert [(type(error), had_traceback) for error, had_traceback in kept] == [(KeyError, True)] * 2
    assert "in fail_from" in run.errors[0].stack


async def test_a_coroutine_that_has_passed_its_exception_on_lives_on(make_runtime: MakeRuntime) -> None:
    """As the reader of a connection does, which tells all who wait for an answer, and connects again."""
    asked: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()
    answered: list[int] = []

    async def read() -> None:
        while True:
            waiter = await asked.get()
            try:
                fail()
            except ValueError as error:
                waiter.set_exception(error)
                answered.append(1)

    @aj.job("memory:asks", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0.01)))
    async def asks() -> None:
        mine = hold()
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        await asked.put(waiter)
        await waiter
        del mine

    reader = asyncio.create_task(read())
    async with make_runtime(asks) as runtime:
        run = await runtime.runs.wait((await asks.dispatch()).id, timeout=60)
        await all_gone()
    assert (run.failures, len(answered)) == (3, 3)
    assert not reader.done()
    reader.cancel()


async def test_an_exception_around_the_event_loop_is_let_alone(make_runtime: MakeRuntime) -> None:
    """A runtime that is opened while an exception is handled: each error of a handler has that one as its context."""

    async def perform() -> None:
        async with make_runtime(on_loop) as runtime:
            await runtime.runs.wait((await on_loop.dispatch("fail")).id, timeout=60)

    def handle() -> bool:
        try:
            fail()
        except ValueError as error:
            asyncio.run(perform())
            return error.__traceback__ is not None and error.__traceback__.tb_next is not None
        return False

    assert await asyncio.to_thread(handle)


# the memory of a real worker

APP = """
    import atexit
    from pathlib import Path
    import actorjobs as aj

    atexit.register(lambda: Path("status").write_text(Path("/proc/self/status").read_text()))

    def work():
        data = bytearray(10_000_000)
        data[::4096] = b"x" * len(data[::4096])  # else the system gives none of it
        raise ValueError("bad row")

    @aj.job("memory:async", retry=aj.Retry(attempts=1))
    async def on_loop(n: int) -> None:
        work()

    @aj.job("memory:thread", retry=aj.Retry(attempts=1))
    def in_thread(n: int) -> None:
        work()

    runtime = aj.Runtime(jobs=[on_loop, in_thread], queues={"default": 2})
"""


@pytest.mark.long
@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
@pytest.mark.parametrize("name", ["memory:async", "memory:thread"])
def test_a_worker_whose_runs_fail_stays_small(make_runtime: MakeRuntime, tmp_path: Path, name: str) -> None:
    (tmp_path / "failing.py").write_text(textwrap.dedent(APP))

    async def fill() -> None:
        async with make_runtime().client() as runtime:
            await runtime.dispatch_many([aj.Envelope(job=name, queue="default", payload={"n": n}) for n in range(100)])

    asyncio.run(fill())
    command = [sys.executable, "-m", "actorjobs", "worker", "failing:runtime", "--burst", "--log-level", "critical"]
    store = {"ACTORJOBS_STORE_URL": f"sqlite:///{tmp_path}/runs.db", "ACTORJOBS_NAMESPACE": "default"}
    subprocess.run(command, cwd=tmp_path, env=os.environ | store, check=True, timeout=500)
    # Not from `wait4`, which counts what the process that started it took at that moment.
    [peak] = [line.split()[1] for line in (tmp_path / "status").read_text().splitlines() if line.startswith("VmHWM:")]
    # The interpreter with all that is imported takes 100 MB, two runs 20; what failed would take 1,000 together.
    assert int(peak) < 400_000
