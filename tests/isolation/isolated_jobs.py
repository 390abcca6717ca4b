"""Job handlers that child processes import."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import faulthandler
import gc
import logging
import mmap
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

from pydantic import BaseModel

import actorjobs as aj

ONCE = aj.Retry(attempts=1)
TWICE = aj.Retry(attempts=2, backoff=aj.Fixed(0.01))

if os.environ.get("TEST_FORK_HAZARD"):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
if os.environ.get("TEST_HANG_ON_IMPORT"):
    threading.Event().wait()


class Work(BaseModel):
    action: str = ""
    argument: str = ""


def write_marker(path: Path, text: str | None = None) -> None:
    path.write_text(text or str(os.getpid()))


def read(path: Path) -> str:
    return path.read_text()


class Services:
    def __init__(self) -> None:
        self.pid = os.getpid()
        self.entered = 0


@asynccontextmanager
async def services() -> AsyncGenerator[Services]:
    instance = Services()
    instance.entered += 1
    yield instance
    if exit_directory := os.environ.get("TEST_EXIT_DIRECTORY"):
        write_marker(Path(exit_directory, str(os.getpid())))


@asynccontextmanager
async def slow_services() -> AsyncGenerator[None]:
    while not os.access(os.environ["TEST_GO"], os.F_OK):
        await asyncio.sleep(0.01)
    yield


@asynccontextmanager
async def large_mapping() -> AsyncGenerator[mmap.mmap]:
    """Reserve address space without using much memory."""
    with mmap.mmap(-1, 512 * 1024 * 1024, access=mmap.ACCESS_COPY) as space:
        yield space


def describe_context(ctx: aj.JobContext[Any]) -> dict[str, Any]:
    return {
        "pid": os.getpid(),
        "run": ctx.run_id,
        "current": aj.current_context().run_id,
        "tenant": [ctx.tenant, aj.current_tenant()],
        "trace": ctx.trace_id,
        "attempt": ctx.attempt,
        "app": None if ctx.app is None else ctx.app.pid,
        "deadline": ctx.deadline is not None,
        "fds": len(os.listdir("/dev/fd")),
        "stdin": sys.stdin.read(),
    }


@aj.job("iso:context", isolation="process", retry=ONCE)
async def report_context(payload: Work, ctx: aj.JobContext[Any]) -> dict[str, Any]:
    return await asyncio.to_thread(describe_context, ctx) | {
        "is_main": threading.current_thread() is threading.main_thread()
    }


@aj.job("iso:context-sync", isolation="process", retry=ONCE)
def report_context_sync(payload: Work, ctx: aj.JobContext[Any]) -> dict[str, Any]:
    return describe_context(ctx) | {"is_main": threading.current_thread() is threading.main_thread()}


@aj.job("iso:echo", isolation="process", retry=ONCE)
async def echo(text: str) -> str:
    return text


@aj.job("iso:join", isolation="process", retry=ONCE)
async def join(ctx: aj.JobContext[Any]) -> list[Any]:
    assert ctx.batch is not None
    texts = [run.result async for run in ctx.batch.runs("succeeded")]
    last = await aj.chain(echo.step("a chain"), echo.step()).dispatch()
    return [sorted(texts), (await ctx.batch.progress()).done, await last.result(timeout=60)]


@aj.job("iso:add", isolation="process", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def add(ctx: aj.JobContext[Any]) -> None:
    assert ctx.batch is not None
    await ctx.batch.dispatch(echo, "one")
    await ctx.batch.dispatch_many([echo.envelope("two"), echo.envelope("three")])
    if ctx.attempt == 1:
        raise ConnectionError


@aj.job("iso:pid", isolation="process", retry=ONCE)
async def pid() -> int:
    return os.getpid()


@aj.job("iso:deadline", isolation="process", retry=ONCE)
async def deadline(ctx: aj.JobContext) -> datetime | None:
    return ctx.deadline


@aj.job("iso:here", retry=ONCE)
async def in_worker() -> int:
    await asyncio.sleep(0.2)
    return os.getpid()


class CustomError(Exception):
    retry_after = 0.02


class Report(aj.Job[Work, str]):
    name = "iso:report"
    isolation = "process"
    retry = aj.Retry(attempts=3, backoff=aj.Fixed(600))
    language: str = "en"

    async def perform(self, payload: Work, ctx: aj.JobContext[Any]) -> str:
        if ctx.attempt < 3:
            raise CustomError(payload.action)
        return f"{payload.action} in {self.language}, by {os.getpid()}"

    def backoff(self, failures: int, error: BaseException) -> float | None:
        return 0.01 if isinstance(error, CustomError) else None


@aj.job("iso:never", isolation="process", retry=aj.Retry(attempts=9, never=(CustomError,), backoff=aj.Fixed(0.01)))
def never(payload: Work) -> None:
    raise CustomError("never again")


@aj.job("iso:on", isolation="process", retry=aj.Retry(attempts=2, on=(CustomError,), backoff=aj.Fixed(0.0)))
async def only_on(payload: Work) -> None:
    raise CustomError("again")


@aj.job("iso:undeclared", isolation="process")
async def undeclared(payload: Work) -> None:
    raise CustomError("by the runtime's defaults")


def make_signal(action: str) -> Exception:
    return {
        "snooze": aj.Snooze(0.01),
        "later": aj.RetryLater(0.01),
        "fail": aj.Fail("bad account"),
        "cancel": aj.Cancel("user left"),
    }[action]


@aj.job("iso:signal", isolation="process", retry=aj.Retry(attempts=3, backoff=aj.Fixed(600)))
async def send_signal(payload: Work, ctx: aj.JobContext[Any]) -> int:
    def raise_signal() -> None:
        raise make_signal(payload.action)

    if ctx.attempt > 1:
        return ctx.attempt
    if payload.argument == "thread":
        await asyncio.to_thread(raise_signal)
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(raise_signal))
    return 0


@aj.job("iso:signal-sync", isolation="process", retry=aj.Retry(attempts=3, backoff=aj.Fixed(600)))
def send_signal_sync(payload: Work, ctx: aj.JobContext[Any]) -> int:
    if ctx.attempt == 1:
        raise make_signal(payload.action)
    return ctx.attempt


@aj.job("iso:spin", isolation="process", retry=ONCE)
async def spin(payload: Work) -> int:
    """Hold the GIL in C code, so that no other task or thread can run."""
    write_marker(Path(payload.argument))
    return sum(10 ** (10**8) % 7 for _ in range(10**6))


@aj.job("iso:sleep", isolation="process", retry=ONCE)
def sleep(payload: Work) -> None:
    write_marker(Path(payload.argument))
    with contextlib.suppress(BaseException):
        time.sleep(600)


@aj.job("iso:spawn-child", isolation="process", retry=ONCE)
def spawn_child(payload: Work) -> None:
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    Path(payload.argument).write_text(f"{os.getpid()} {child.pid}")
    time.sleep(600)


@aj.job("iso:die", isolation="process", retry=ONCE)
async def die(payload: Work) -> None:
    kill(payload)


@aj.job("iso:die-sync", isolation="process", retry=ONCE)
def die_sync(payload: Work) -> None:
    kill(payload)


@aj.job("iso:die-twice", isolation="process", retry=TWICE)
def die_twice(payload: Work, ctx: aj.JobContext[Any]) -> int:
    if ctx.attempt == 1:
        kill(payload)
    return os.getpid()


def kill(payload: Work) -> None:
    match payload.action:
        case "exit":
            sys.exit(4)
        case "_exit":
            os._exit(int(payload.argument))
        case "segfault":
            faulthandler.disable()
            ctypes.string_at(0)
        case "garbage":
            for fd in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):
                    if os.readlink(f"/proc/self/fd/{fd}").startswith("socket:"):
                        os.write(int(fd), b"HTTP/1.1 200 OK\r\n\r\n")
            time.sleep(600)
        case "hang up":
            for fd in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):
                    if os.readlink(f"/proc/self/fd/{fd}").startswith("socket:"):
                        socket.fromfd(int(fd), socket.AF_UNIX, socket.SOCK_STREAM).shutdown(socket.SHUT_WR)
            time.sleep(600)
        case "close":
            os.closerange(3, int(payload.argument))
            if payload.argument == "90":
                time.sleep(600)
        case "replace socket":
            for fd in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):
                    if os.readlink(f"/proc/self/fd/{fd}").startswith("socket:"):
                        os.dup2(socket.socketpair()[0].detach(), int(fd))
        case name:
            os.kill(os.getpid(), getattr(signal, name))


@aj.job("iso:allocate", isolation=aj.Process(memory=512 * 1024 * 1024), retry=ONCE)
def allocate(payload: Work) -> int:
    if payload.action == "little":
        return os.getpid()
    return len(bytearray(2 * 1024 * 1024 * 1024))


_leaked: list[Any] = []


@aj.job("iso:leak", isolation=aj.Process(memory=512 * 1024 * 1024, files=64), retry=ONCE)
def leak(payload: Work) -> int:
    _leaked.append(
        [os.open(os.devnull, os.O_RDONLY) for _ in range(8)]
        if payload.action == "files"
        else bytearray(50 * 1024 * 1024)
    )
    return os.getpid()


@aj.job("iso:recycled", isolation=aj.Process(recycle_after=2))
def recycled() -> int:
    return os.getpid()


@aj.job("iso:tight", isolation=aj.Process(memory=256 * 1024 * 1024), retry=ONCE)
async def tight(payload: Work) -> None: ...


@aj.job("iso:burn", isolation=aj.Process(cpu=1, files=64), retry=ONCE)
def burn_cpu(payload: Work) -> list[int]:
    import resource

    if payload.action == "report":
        return [resource.getrlimit(resource.RLIMIT_NOFILE)[0]]
    while True:
        pass


@aj.job("iso:resume", isolation="process", retry=TWICE)
async def resume(payload: Work, ctx: aj.JobContext[Any]) -> dict[str, Any]:
    await ctx.progress(0.25, "a quarter")
    await ctx.progress(0.5)
    if ctx.attempt == 1:
        await ctx.checkpoint(done=7)
        raise ValueError(str(ctx.state))
    return ctx.state


@aj.job("iso:resume-sync", isolation="process", retry=TWICE)
def resume_sync(payload: Work, ctx: aj.JobContext[Any]) -> dict[str, Any]:
    if ctx.attempt == 1:
        ctx.checkpoint_sync(done=8)
        os._exit(1)
    ctx.progress_sync(0.75, "nearly")
    return ctx.state


@aj.job("iso:dispatch", isolation="process", retry=ONCE)
async def dispatch(payload: Work, ctx: aj.JobContext[Any]) -> dict[str, Any]:
    linked = await ctx.dispatch(echo, "linked")
    unlinked = await echo.options(idempotency_key="k1", delay=0.001).dispatch("loose")
    duplicate = await echo.options(idempotency_key="k1").dispatch("loose")
    distant = await echo.options(delay=3600).dispatch("x")
    errors: list[str] = []
    for invalid_call in (
        echo.options(idempotency_key="k1").dispatch("other"),
        echo.options(queue="nowhere").dispatch("x"),
        ctx.progress(7),
        echo.handle("no-such-run").run(),
        distant.result(timeout=0.001),
    ):
        try:
            await invalid_call
        except aj.ActorJobsError as error:
            errors.append(f"{type(error).__name__}: {error} {getattr(error, 'run_id', '')}")
    with contextlib.suppress(aj.InvalidOption):
        linked.events()
    return {
        "linked": linked.id,
        "unlinked": unlinked.id,
        "duplicate": [duplicate.id, duplicate.existing],
        "result": await linked.result(timeout=60),
        "run": (await linked.run()).parent,
        "canceled": str((await distant.cancel()).state),
        "replay": (await (await linked.replay(again=True)).run()).replay_of,
        "errors": errors,
    }


@aj.job("iso:replay", isolation="process", retry=ONCE)
async def replay(run_id: str, force: bool) -> str:
    return (await echo.handle(run_id).replay(delay=0, force=force)).id


@aj.job("iso:dispatch-sync", isolation="process", retry=ONCE)
def dispatch_sync(payload: Work, ctx: aj.JobContext[Any]) -> list[str]:
    return [ctx.dispatch_sync(echo, "one").id, echo.dispatch_sync("two").id]


@aj.job("iso:log", isolation="process", retry=ONCE)
def log(payload: Work, ctx: aj.JobContext[Any]) -> None:
    ctx.log.info("logged by %s \ud800", "the child", extra={"shade": {"of": "blue"}, "odd": object()})
    logging.getLogger("elsewhere").debug("not wanted")
    try:
        raise CustomError("broken")
    except CustomError:
        logging.getLogger("elsewhere").exception("went wrong")
    print("printed by the child")


@aj.job("iso:fork", isolation="process", retry=ONCE)
def fork(payload: Work, ctx: aj.JobContext[Any]) -> str:
    child = os.fork()
    if child == 0:
        try:
            ctx.log.warning("logged by a forked process")
            ctx.progress_sync(0.5)
        except aj.errors.ContextMissing:
            os._exit(7)
        finally:
            os._exit(1)
    return str(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


@aj.job("iso:result", isolation="process", retry=TWICE)
async def bad_result(payload: Work) -> int:
    return "no number"  # type: ignore[return-value]


@aj.job("iso:self-canceled", isolation="process", retry=ONCE)
async def self_canceled(payload: Work) -> None:
    raise asyncio.CancelledError


@aj.job("iso:nested", isolation="process", retry=ONCE)
async def nested(store: str) -> list[str]:
    runtime = aj.Runtime(store=store, jobs=[echo])
    async with runtime.client():
        handle = await runtime.dispatch(echo, "from below")
    try:
        await runtime.open()
    except aj.InvalidOption as error:
        return [handle.id, str(error)]
    return []


_leftover_tasks: set[asyncio.Task[None]] = set()


@aj.job("iso:leave", isolation="process", retry=ONCE)
async def leave_task(ctx: aj.JobContext[Any], argument: str) -> None:
    waiting = asyncio.create_task(echo.handle(ctx.run_id).result())

    async def later() -> None:
        error_names: list[str] = []
        for late in (waiting, ctx.progress(0.9), ctx.dispatch(echo, "late")):
            try:
                await late
            except aj.ActorJobsError as error:
                error_names.append(type(error).__name__)
            while not os.environ.get("TEST_NEXT"):
                await asyncio.sleep(0.01)
        write_marker(Path(argument), " ".join(error_names))

    _leftover_tasks.add(asyncio.create_task(later()))
    await asyncio.sleep(0.05)


@aj.job("iso:next", isolation="process", retry=ONCE)
async def collect_task(argument: str) -> str:
    os.environ["TEST_NEXT"] = "yes"
    await asyncio.gather(*_leftover_tasks)
    return read(Path(argument))


class Tracked:
    """An object that a handler keeps in a local variable."""


_references: list[weakref.ref[Tracked]] = []


@aj.job("iso:tracked", isolation="process", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0.01)))
def hold_and_fail(ctx: aj.JobContext) -> list[bool]:
    """Return whether each earlier attempt's object was freed with the GC disabled."""
    gc.disable()
    if ctx.attempt == 3:
        return [reference() is None for reference in _references]
    tracked = Tracked()
    last = None
    _references.append(weakref.ref(tracked))
    try:
        raise CustomError
    except CustomError as error:
        last = error
    raise last


@aj.job("isolated:environment", isolation=aj.Process(recycle_after=1))
def environment() -> list[str | None]:
    return [os.environ.get("TEST_REMOVED"), os.environ.get("TEST_ADDED"), os.getcwd()]


@aj.job("iso:through-runtime", isolation="process", retry=ONCE)
async def through_runtime() -> list[str]:
    handles = [await app_runtime.dispatch(echo, "one"), *await app_runtime.dispatch_many([echo.envelope("many")])]
    return [(await handle.run()).job for handle in handles]


app_runtime = aj.Runtime(jobs=[through_runtime, echo])
