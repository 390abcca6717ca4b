"""Behaviors that must be the same in every kind of handler.

Each test is a row, and `KINDS` has the columns. A cell may differ only if it is in
`DIFFERENCES`, and therefore in docs/reference/job-rules.md.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._model.retry import to_timeout
from actorjobs._support.threads import MIN_THREAD_WAIT_SECONDS
from actorjobs.testing import InlineDispatcher
from tests.integrations.django.test_django import manage
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS, until
from tests.testing.handler_kinds import Work, select_shard

DJANGO_URL = os.environ.get("CONTRACT_DJANGO_URL")
if DJANGO_URL:
    from tests.testing.tasks import KINDS
else:
    from tests.testing.handler_kinds import KINDS

ISOLATED = {kind for kind in KINDS if "isolated" in kind}
STEPS = {kind for kind in KINDS if "step" in kind}
DIFFERENCES = {
    ("Chunk", "Trace"): {"chunk"},
    ("Django task", "Payloads"): {kind for kind in KINDS if "task" in kind},
    ("Durable step", "Errors"): STEPS,
    ("Durable step", "Cancellation"): STEPS,
    ("Isolated handler", "Timeouts, cancellation, and shutdown"): ISOLATED,
}
KEYED_QUEUE = "queue_1"  # The Django settings declare this queue.
TIMEOUT = 2
PAST_CLEANUP = TIMEOUT + 15


class Subject:
    """A worker for one kind of handler."""

    def __init__(self, kind: str, url: str, directory: Path) -> None:
        self.kind = kind
        self.job = KINDS[kind]
        self.directory = directory
        self.clock = aj.VirtualClock()
        self.runtime = aj.Runtime(
            store=url,
            jobs=[get_definition(self.job)],
            queues={KEYED_QUEUE: aj.Queue(limit=aj.Concurrency(1))},
            middleware=[select_shard],
            keep_logs="WARNING",
            tracer_provider=TracerProvider(shutdown_on_exit=False),
            clock=self.clock,
            grace=0,
        )

    def differs(self, subject: str) -> bool:
        return any(self.kind in kinds for (_, name), kinds in DIFFERENCES.items() if name.startswith(subject))

    async def dispatch(self, action: str, **options: Any) -> aj.RunHandle[Any]:
        self.work = Work(action=action, directory=self.directory)
        if DJANGO_URL:
            from actorjobs.integrations.django.backend import build_scheduled_envelope

            envelope = build_scheduled_envelope(self.job, {"work": self.work.model_dump(mode="json")})
        else:
            envelope = self.job.envelope(self.work)
        [handle] = await self.runtime.dispatch_many([envelope.model_copy(update=options)])
        return handle

    async def start(self, action: str, **options: Any) -> aj.RunHandle[Any]:
        handle = await self.dispatch(action, **options)
        await until(lambda: self.work.calls)
        return handle

    async def wait(self, handle: aj.RunHandle[Any]) -> aj.Run:
        return await self.runtime.runs.wait(handle.id, TIMEOUT_SECONDS)

    async def wait_for_error(self, handle: aj.RunHandle[Any]) -> str:
        run = await self.wait(handle)
        assert run.state == "dead_lettered"
        if self.differs("Errors"):
            [step] = await self.runtime.runs.steps(run.id)
            return step.error.name
        return run.errors[-1].name

    async def read_log(self, handle: aj.RunHandle[Any]) -> list[str]:
        return [line.message for line in await self.runtime.runs.logs(handle.id)]

    def finish(self) -> None:
        (self.directory / "finish").touch()


def select_tier(kind: str) -> Any:
    if kind in ISOLATED:
        return pytest.param(kind, marks=pytest.mark.long)
    return kind if kind == "async" else pytest.param(kind, marks=pytest.mark.slow)


@pytest.fixture(params=[select_tier(kind) for kind in KINDS])
async def subject(
    request: pytest.FixtureRequest, sqlite_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Subject]:
    for limit in ("BUSY_SECONDS", "STALLED_SECONDS"):  # The clock must advance past a waiting handler.
        monkeypatch.setattr(f"actorjobs._worker.idle.{limit}", 0.002)
    subject = Subject(request.param, DJANGO_URL or sqlite_url, tmp_path)
    async with subject.runtime:
        yield subject
        subject.finish()


async def test_arguments_tenant_trace_middleware_and_logs(subject: Subject) -> None:
    handle = await subject.dispatch("report", tenant="acme")
    run = await subject.wait(handle)
    trace_id = run.result.pop("trace")
    assert int(trace_id, 16)
    assert trace_id == run.trace_id or subject.differs("Trace")
    assert run.result == {"values": repr(subject.work.values), "tenant": "acme", "shard": "eu"}
    assert await subject.read_log(handle) == ["middleware started", "from ctx.log", "from a logger"]
    if subject.differs("Payloads"):
        with pytest.raises(TypeError, match="Unsupported type"):
            await subject.job.aenqueue(subject.work.values)


@pytest.mark.slow
@pytest.mark.parametrize(("action", "error", "calls"), [("fail", "ConnectionError", 2), ("deny", "PermissionError", 1)])
async def test_retry_filters(subject: Subject, action: str, error: str, calls: int) -> None:
    handle = await subject.dispatch(action)
    assert (await subject.wait_for_error(handle), subject.work.calls) == (error, calls)
    caught = "StepFailed" if subject.differs("Errors") else error
    assert f"middleware caught {caught}" in await subject.read_log(handle)


@pytest.mark.slow
@pytest.mark.parametrize("action", ["translate", "wait", "linger"])
async def test_timeout_is_a_timeout_error(subject: Subject, action: str) -> None:
    handle = await subject.start(action, timeout=TIMEOUT)
    await subject.clock.advance(PAST_CLEANUP)
    if action == "linger":
        await subject.clock.advance(MIN_THREAD_WAIT_SECONDS)
    assert (await subject.wait_for_error(handle), subject.work.calls) == ("AttemptTimedOut", 1)


def test_never_applies_to_an_error_that_follows_a_timeout() -> None:
    retry = aj.Retry(on=TimeoutError, never=PermissionError)
    assert retry.allows(to_timeout(ConnectionError()))
    assert not retry.allows(to_timeout(PermissionError()))


@pytest.mark.slow
async def test_key_is_held_until_the_code_has_stopped(subject: Subject) -> None:
    first = await subject.start("linger", timeout=TIMEOUT, queue=KEYED_QUEUE)
    second = await subject.dispatch("report", queue=KEYED_QUEUE)
    await subject.clock.advance(PAST_CLEANUP)
    if not subject.differs("Timeouts"):
        assert ((await first.run()).state, subject.work.calls) == ("running", 1)
        assert f"runs cancel {first.id} --force" in " ".join((await subject.runtime.runs.explain(first.id)).reasons)
        subject.finish()
    await subject.wait(first)
    assert (await subject.wait(second)).state == "succeeded"


@pytest.mark.slow
@pytest.mark.parametrize("action", ["wait", "linger"])
async def test_forced_cancellation(subject: Subject, action: str) -> None:
    handle = await subject.start(action, queue=KEYED_QUEUE)
    await subject.runtime.runs.cancel(handle.id, force=True)
    await subject.clock.advance(10)
    assert ((await subject.wait(handle)).state, subject.work.calls) == ("canceled", 1)


@pytest.mark.slow
async def test_cancellation(subject: Subject) -> None:
    handle = await subject.start("wait")
    await handle.cancel()
    if subject.differs("Cancellation"):
        await subject.clock.advance(10)
        assert (await handle.run()).state == "running"
    else:
        assert (await subject.wait(handle)).state == "canceled"


@pytest.mark.slow
async def test_shutdown_releases_the_run_without_a_failure(subject: Subject) -> None:
    handle = await subject.start("wait")
    await subject.runtime.close()
    async with subject.runtime.client():
        assert [attempt.outcome for attempt in await subject.runtime.runs.attempts(handle.id)] == ["interrupted"]
        await subject.runtime.runs.cancel(handle.id, force=True)


@pytest.mark.slow
@pytest.mark.parametrize("action", ["wait", "translate", "linger"])
@pytest.mark.parametrize("kind", ["async", "def"])
async def test_inline_timeout_is_a_timeout_error(
    kind: str, action: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._runtime.inline.perform.CANCEL_GRACE_SECONDS", 0.03)
    monkeypatch.setattr("actorjobs._support.threads.MIN_THREAD_WAIT_SECONDS", 0.03)
    earlier_tasks = asyncio.all_tasks()
    errors: list[type] = []
    with InlineDispatcher(jobs=[KINDS[kind]], on_error=lambda error, job: errors.append(type(error))):
        await KINDS[kind].options(timeout=0.01).dispatch(Work(action=action, directory=tmp_path))
    (tmp_path / "finish").touch()
    await until(lambda: asyncio.all_tasks() <= earlier_tasks)
    assert errors == [aj.errors.AttemptTimedOut]


@pytest.mark.long
def test_django(tmp_path: Path) -> None:
    """Run this module again for Django's tasks, whose settings are process-wide."""
    url = f"sqlite:///{tmp_path}/django.db"
    manage(url, "migrate")
    environment = os.environ | {"CONTRACT_DJANGO_URL": url, "DATABASE_URL": url}
    environment["DJANGO_SETTINGS_MODULE"] = "tests.integrations.django.settings"
    command = [sys.executable, "-m", "pytest", __file__, "-qx", "--tb=short", "-p", "no:django", "-k", "task"]
    subprocess.run(command, env=environment, cwd=ROOT, check=True)


def test_differences_are_documented() -> None:
    page = (ROOT / "docs/reference/job-rules.md").read_text(encoding="utf-8")
    for handler, subject in DIFFERENCES:
        assert f"| {handler} | {subject} |" in page
