"""Reference counting alone frees a handler's locals when its attempt finishes."""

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
from actorjobs.errors import LeaseLost
from tests.conftest import MakeRuntime
from tests.isolation import isolated_jobs
from tests.support.waiting import until


class Held:
    """A stand-in for a large object, such as a download or a data frame."""


held: list[weakref.ref[Any]] = []


def hold() -> Held:
    resource = Held()
    held.append(weakref.ref(resource))
    return resource


@pytest.fixture(autouse=True)
def without_collector() -> Iterator[None]:
    held.clear()
    gc.disable()
    yield
    gc.enable()


async def wait_until_freed(label: str = "the attempt") -> None:
    """Wait until every object created by `hold()` has been freed."""
    assert held
    deadline = time.monotonic() + 60
    while any(ref() is not None for ref in held):
        assert time.monotonic() < deadline, f"{label} still references a held object"
        await asyncio.sleep(0.01)
    held.clear()


# Ways for an attempt to finish.


def succeed() -> None: ...


def fail() -> None:
    raise ValueError("no luck")


def fail_from() -> None:
    try:
        fail()
    except ValueError as error:
        raise KeyError("no luck") from error


def fail_with_group() -> None:
    try:
        fail_from()
    except KeyError as error:
        raise ExceptionGroup("no luck", [error, ValueError("either")])  # noqa: B904


def fail_permanently() -> None:
    raise aj.Fail("no luck")


def retry_later() -> None:
    raise aj.RetryLater(0.01)


def snooze() -> None:
    raise aj.Snooze(0.01)


def cancel() -> None:
    raise aj.Cancel("no need")


def exit_process() -> None:
    raise SystemExit(1)


ENDINGS = {
    function.__name__: function
    for function in (succeed, fail, fail_from, fail_with_group, fail_permanently, retry_later, snooze, cancel)
}
ENDINGS["exit_process"] = exit_process


# Failures whose frame references its own exception, which creates a cycle.


def fail_with_last_error() -> None:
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
    resource = hold()
    try:
        fail()
    except ValueError as error:
        errors.append(error)
    raise ValueError(f"{len(errors)} failures with {resource}")


CYCLIC_ENDINGS: dict[str, Callable[[], None]] = {"the last": fail_with_last_error, "a list": fail_with_a_list}


@aj.job("memory:async", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.01)))
async def on_loop(ctx: aj.JobContext, ending: str) -> None:
    resource = hold()
    if ctx.attempt < 3:
        (ENDINGS | CYCLIC_ENDINGS)[ending]()
    del resource


@aj.job("memory:thread", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.01)))
def in_thread(ctx: aj.JobContext, ending: str) -> None:
    resource = hold()
    if ctx.attempt < 3:
        (ENDINGS | CYCLIC_ENDINGS)[ending]()
    del resource


async_and_sync = pytest.mark.parametrize("job", [on_loop, in_thread], ids=["async def", "def"])


@pytest.mark.slow_variants
@async_and_sync
async def test_worker_frees_handler_locals(make_runtime: MakeRuntime, job: Any) -> None:
    async with make_runtime(job) as runtime:
        for ending in (*ENDINGS, *CYCLIC_ENDINGS):
            await runtime.runs.wait((await job.dispatch(ending)).id, timeout=60)
            await wait_until_freed(ending)


@pytest.mark.parametrize("is_async", [True, False], ids=["async def", "def"])
async def test_settled_attempt_needs_no_garbage_collection(make_runtime: MakeRuntime, is_async: bool) -> None:
    def track(ctx: aj.JobContext) -> None:
        held.append(weakref.ref(ctx))

    async def track_on_loop(ctx: aj.JobContext) -> None:
        track(ctx)

    handler: Any = track_on_loop if is_async else track
    job: Any = aj.job("memory:context")(handler)
    async with make_runtime(job):
        await (await job.dispatch()).result(timeout=60)
        await wait_until_freed()


async def test_context_that_outlives_its_attempt_is_still_fenced(make_runtime: MakeRuntime) -> None:
    contexts: list[aj.JobContext] = []

    @aj.job("memory:leaked")
    async def leak(ctx: aj.JobContext) -> None:
        contexts.append(ctx)

    async with make_runtime(leak) as runtime:
        await (await leak.dispatch()).result(timeout=60)
        await until(lambda: runtime.is_idle)
        with pytest.raises(LeaseLost):
            async with runtime.store.engine.begin() as connection:
                await contexts[0].complete_in(connection, None)


@async_and_sync
async def test_inline_execution_frees_handler_locals(make_runtime: MakeRuntime, job: Any) -> None:
    """The caller gets the traceback, so locals are freed once it drops the exception."""
    runtime = make_runtime(job)
    for ending in ENDINGS:
        has_traceback = None
        try:
            await runtime.perform_envelope(job.envelope(ending))
        except BaseException as error:
            has_traceback = error.__traceback__ is not None
        assert has_traceback == (None if ending == "succeed" else True)
        await wait_until_freed(ending)


@aj.job("memory:task", retry=aj.Retry(attempts=1))
async def awaits_a_task() -> None:
    resource = hold()
    task = asyncio.create_task(asyncio.to_thread(fail))
    await task
    del resource


@aj.job("memory:late", timeout=0.05, retry=aj.Retry(attempts=1))
async def late() -> None:
    resource = hold()
    await asyncio.sleep(30)
    del resource


@aj.job("memory:late-in-thread", timeout=0.05, retry=aj.Retry(attempts=1))
def late_in_thread(ctx: aj.JobContext) -> None:
    resource = hold()
    while ctx.cancel_reason is None:
        time.sleep(0.01)
    fail_with_last_error()
    del resource


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [awaits_a_task, late, late_in_thread], ids=lambda job: job.name)
async def test_failed_task_and_timeout_free_handler_locals(make_runtime: MakeRuntime, job: Any) -> None:
    async with make_runtime(job) as runtime:
        while not held:  # The attempt can time out before its thread has started.
            await runtime.runs.wait((await job.dispatch()).id, timeout=60)
        await wait_until_freed()


@aj.job("memory:late-and-obedient", timeout=0.05)
def late_and_cooperative(ctx: aj.JobContext) -> None:
    resource = hold()
    while True:
        time.sleep(0.01)
        ctx.check_canceled()
        assert resource


@pytest.mark.parametrize("job", [late, late_and_cooperative], ids=["async def", "def"])
async def test_inline_timeout_frees_handler_locals(make_runtime: MakeRuntime, job: Any) -> None:
    while not held:  # The attempt can time out before its thread has started.
        with pytest.raises(TimeoutError):
            await make_runtime(job).perform_envelope(job.envelope())
    await wait_until_freed()


async def test_abandoned_handler_frees_locals_when_it_fails(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.handler_call.CANCEL_GRACE_SECONDS", 0.05)
    release = asyncio.Event()

    @aj.job("memory:zombie", timeout=0.05, retry=aj.Retry(attempts=1))
    async def zombie() -> None:
        resource = hold()
        while not release.is_set():
            try:
                await release.wait()
            except asyncio.CancelledError:
                continue
        fail_with_last_error()
        del resource

    async with make_runtime(zombie) as runtime:
        run = await runtime.runs.wait((await zombie.dispatch()).id, timeout=60)
        assert run.errors[-1].name == "AttemptTimedOut"
        assert held[0]() is not None
        release.set()
        await wait_until_freed()


@pytest.mark.slow
async def test_child_process_frees_handler_locals(make_runtime: MakeRuntime) -> None:
    async with make_runtime(isolated_jobs.hold_and_fail):
        handle = await isolated_jobs.hold_and_fail.dispatch()
        assert await handle.result(timeout=60) == [True, True]  # One per earlier attempt in the same process.


# Exceptions that the application keeps.


async def test_middleware_sees_the_traceback_and_may_keep_the_exception(make_runtime: MakeRuntime) -> None:
    caught: list[tuple[BaseException, bool]] = []

    async def record_errors(ctx: aj.JobContext, call_next: Any) -> Any:
        try:
            return await call_next(ctx)
        except BaseException as error:
            caught.append((error, error.__traceback__ is not None))
            raise

    async with make_runtime(in_thread, middleware=[record_errors]) as runtime:
        run = await runtime.runs.wait((await in_thread.dispatch("fail_from")).id, timeout=60)
        await wait_until_freed()
    assert [(type(error), had_traceback) for error, had_traceback in caught] == [(KeyError, True)] * 2
    assert "in fail_from" in run.errors[0].stack


async def test_coroutine_that_forwards_its_exception_keeps_running(make_runtime: MakeRuntime) -> None:
    """A connection's reader does this when it fails pending requests and reconnects."""
    requests: asyncio.Queue[asyncio.Future[None]] = asyncio.Queue()
    responses: list[int] = []

    async def read() -> None:
        while True:
            waiter = await requests.get()
            try:
                fail()
            except ValueError as error:
                waiter.set_exception(error)
                responses.append(1)

    @aj.job("memory:request", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0.01)))
    async def request() -> None:
        resource = hold()
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        await requests.put(waiter)
        await waiter
        del resource

    reader = asyncio.create_task(read())
    async with make_runtime(request) as runtime:
        run = await runtime.runs.wait((await request.dispatch()).id, timeout=60)
        await wait_until_freed()
    assert (run.failures, len(responses)) == (3, 3)
    assert not reader.done()
    reader.cancel()


async def test_exception_handled_outside_event_loop_keeps_traceback(make_runtime: MakeRuntime) -> None:
    """If a runtime opens in an `except` block, that exception is every error's context."""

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


# Memory use of a real worker.

APP = """
    import atexit
    from pathlib import Path
    import actorjobs as aj

    atexit.register(lambda: Path("status").write_text(Path("/proc/self/status").read_text()))

    def work():
        data = bytearray(10_000_000)
        data[::4096] = b"x" * len(data[::4096])  # Touch every page so that the OS allocates it.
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
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("name", ["memory:async", "memory:thread"])
def test_worker_memory_stays_bounded_when_runs_fail(make_runtime: MakeRuntime, tmp_path: Path, name: str) -> None:
    (tmp_path / "failing.py").write_text(textwrap.dedent(APP))

    async def dispatch_runs() -> None:
        async with make_runtime().client() as runtime:
            await runtime.dispatch_many([aj.Envelope(job=name, queue="default", payload={"n": n}) for n in range(100)])

    asyncio.run(dispatch_runs())
    command = [sys.executable, "-m", "actorjobs", "worker", "failing:runtime", "--burst", "--log-level", "critical"]
    store = {"ACTORJOBS_STORE_URL": f"sqlite:///{tmp_path}/runs.db", "ACTORJOBS_NAMESPACE": "default"}
    subprocess.run(command, cwd=tmp_path, env=os.environ | store, check=True, timeout=500)
    # `wait4` is not used because it includes the parent's memory at the time of the fork.
    [peak] = [line.split()[1] for line in (tmp_path / "status").read_text().splitlines() if line.startswith("VmHWM:")]
    # The interpreter and imports use 100 MB and two runs use 20 MB. Leaking every run would add 1,000 MB.
    assert int(peak) < 400_000
