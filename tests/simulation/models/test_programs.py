"""Check that random programs do the same work in actorjobs as in the reference.

The work is compared after each line and at the end. Set `ACTORJOBS_PROGRAMS` to run more
programs, as in docs/dev/releasing.md.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.own_work import marking_own_work
from actorjobs._model.claims import ClaimRequest, ClaimResult
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._store.records import UnblockResult
from actorjobs._worker.liveness.lock_file import LockFile, new_owner_id, new_worker
from tests.simulation.models.programs import OPERATIONS, Numbers, Writer, format_program, programs
from tests.simulation.models.reference import CALLBACK_SECONDS, PAUSE_SECONDS, Batch

BATCH_SIZE = 50
PROGRAMS = int(os.environ.get("ACTORJOBS_PROGRAMS", "300"))
IS_SEARCH = "ACTORJOBS_PROGRAMS" in os.environ
"""Whether to generate different programs on every test run."""
TWICE = aj.Retry(attempts=2, backoff=aj.Fixed(CALLBACK_SECONDS))
ONCE = aj.Retry(attempts=1)

IN_MEMORY = "sqlite://"
"""The fastest store, but its data does not survive a restart."""

done: list[str] = []
"""The labels of the work that has succeeded."""
is_fixed = False
runtimes: list[aj.Runtime] = []


def fix() -> None:
    """Make runs with `bad=True` succeed from now on."""
    global is_fixed
    is_fixed = True


def _work(label: str, bad: bool) -> dict[str, str]:
    if bad and not is_fixed:
        raise ValueError(label)
    done.append(label)
    return {"key": label}


@aj.job("model:work", retry=ONCE)
async def work(label: str, bad: bool = False) -> dict[str, str]:
    return _work(label, bad)


class Work(BaseModel):
    label: str
    bad: bool = False


@aj.job("model:chunked", retry=ONCE, chunk=aj.Chunk(3))
async def chunked(items: list[Work]) -> list[dict[str, str]]:
    if any(item.bad for item in items) and not is_fixed:
        raise ValueError("The whole call fails.")
    return [_work(item.label, item.bad) for item in items]


@aj.job("model:ordered", retry=ONCE, limits=aj.Ordered(by="tenant", key="order"))
async def ordered(ctx: aj.JobContext, label: str, bad: bool = False) -> dict[str, str]:
    await ctx.write_stream(label)
    return _work(label, bad)


@aj.job("model:slow", retry=ONCE, limits=[aj.Rate(1, per=60, key="slow")])
async def slow(label: str, bad: bool = False) -> dict[str, str]:
    return _work(label, bad)


@aj.job("model:fragile", retry=ONCE, limits=[aj.Breaker(key="fragile", after=2, of=2, pause=PAUSE_SECONDS)])
async def fragile(label: str, bad: bool = False) -> dict[str, str]:
    return _work(label, bad)


@aj.job("model:once", retry=ONCE, unique=aj.Unique(("key",)))
async def once(label: str, bad: bool = False, key: str = "k") -> dict[str, str]:
    return _work(label, bad)


@aj.job("model:latest", retry=ONCE, unique=aj.Unique(("key",), while_="queued", on_conflict="replace"))
async def latest(label: str, bad: bool = False, key: str = "k") -> dict[str, str]:
    return _work(label, bad)


@aj.job("model:follow", retry=ONCE, unique=aj.Unique())
async def follow(key: str, size: int) -> dict[str, str]:
    """Act as a unique chain link that takes its key from the previous link."""
    return _work(f"{key}+", bad=False)


@aj.job("model:load", retry=TWICE)
async def load(ctx: aj.JobContext, label: str) -> None:
    """Fill a batch, then fail on the first attempt."""
    async with runtimes[-1].batch("load", then=call.envelope(f"{label}.then")) as batch:
        for part in (f"{label}1", f"{label}2"):
            await batch.dispatch(work.options(idempotency_key=part), part)
    if not ctx.failures:
        raise ValueError("again")
    done.append(label)


def _run_callback(ctx: aj.JobContext, label: str) -> None:
    """Fail the first attempt of `then` and `catch`, so that they take time."""
    if not ctx.failures and not label.endswith("finally"):
        raise ValueError("again")
    done.append(label)


@aj.job("model:call", retry=TWICE)
async def call(ctx: aj.JobContext, label: str) -> None:
    _run_callback(ctx, label)


@aj.job("model:unique-call", retry=TWICE, unique=aj.Unique(("key",)))
async def unique_call(ctx: aj.JobContext, label: str, key: str = "k") -> None:
    _run_callback(ctx, label)


JOBS = (work, chunked, ordered, slow, fragile, once, latest, follow, load, call, unique_call)


class Player:
    """A runner that plays programs in one runtime, each with its own tenant."""

    def __init__(self, url: str) -> None:
        self.clock = aj.VirtualClock(datetime(2030, 1, 1, tzinfo=UTC))
        self.runtime = aj.Runtime(store=url, jobs=JOBS, clock=self.clock, grace=0)
        self._may_restart = url != IN_MEMORY
        self._count = 0
        runtimes[:] = [self.runtime]

    def _lose(self) -> None:
        """Make unblocking fail during this line, so that sweeps must start dependent runs."""

        async def unblock(*_: object) -> UnblockResult:
            raise aj.StoreUnavailable("lost")

        vars(self.runtime.store.dependencies)["unblock"] = unblock

    async def _kill(self) -> None:
        """Let another worker claim runs during this line and then die."""
        attempts = self.runtime.store.attempts
        lock = LockFile(new_owner_id())
        claim = attempts.claim_due
        await self.runtime.store.workers.register(new_worker(lock.path))
        lock.close()

        async def claim_due(requests: Sequence[ClaimRequest], _: str) -> Sequence[ClaimResult]:
            return [replace(claimed, claims=()) for claimed in await claim(requests, lock.path.stem)]

        vars(attempts)["claim_due"] = claim_due

    async def _settle(self) -> None:
        store = self.runtime.store
        if "claim_due" in vars(store.attempts):
            await self.clock.settle()
            del vars(store.attempts)["claim_due"]
            await self.runtime.diagnose(repair=True)  # With a real clock, other workers would rescue the runs.
        while vars(store.dependencies).pop("unblock", None):
            for _ in range(4):  # Runs that a sweep unblocks may unblock further runs.
                await self.clock.settle()
        await self.clock.settle()

    async def play(self, program: Sequence[Numbers]) -> str | None:
        """Play a program, and return it up to the first mismatch, or `None` if it matches."""
        global is_fixed
        is_fixed = False
        done.clear()
        self._count += 1
        tenants = f"tenant-{self._count}", f"acme-{self._count}"
        writer = Writer(program, now=self.clock.monotonic(), may_restart=self._may_restart)
        with aj.tenant(tenants[0]), marking_own_work(True):  # A program manages the runs of both tenants.
            difference = await self._difference(writer, {"acme": tenants[1]})
        for name in writer.reference.schedules:
            await self.runtime.schedules.delete(name)
        await self.runtime.limits.resume("fragile")  # Reset the breaker for the next program.
        if difference is not None:  # Clean up for the next program.
            for tenant in tenants:
                await self.runtime.store.batches.delete_for_tenant(tenant)
                await self.runtime.runs.delete_many(tenant=tenant, state=[*WAITING, *TERMINAL])
            await self.clock.advance(3600)
        return difference

    async def _difference(self, writer: Writer, names: dict[str, Any]) -> str | None:
        open_batches: dict[str, AsyncExitStack] = {}

        async def fill(batch: AbstractAsyncContextManager[aj.types.Batch]) -> aj.types.Batch:
            stack = AsyncExitStack()
            entered = await stack.enter_async_context(batch)
            open_batches[entered.id] = stack
            return entered

        async def seal(batch: aj.types.Batch) -> None:
            await open_batches.pop(batch.id).aclose()

        names |= {**globals(), "r": self.runtime, "clock": self.clock, "fill": fill, "seal": seal}
        names |= {"lose": self._lose, "kill": self._kill}
        lines: list[str] = []
        for line in writer.lines():
            lines.append(line)
            try:
                await _step(line, names)
            except aj.ActorJobsError as error:
                return format_program(lines, f"{type(error).__name__}: {error}")
            await self._settle()
            actual = Counter(done)
            expected = writer.reference.done
            if actual != expected:
                missing = sorted((expected - actual).elements())
                extra = sorted((actual - expected).elements())
                return format_program(lines, f"missing: {missing}, extra: {extra}")
        mismatch = await _check_final_state(self.runtime, writer, names)
        return None if mismatch is None else format_program(lines, mismatch)


async def _step(line: str, names: dict[str, Any]) -> None:
    """Execute a line of a program, which may await and assign variables."""
    new = [part.partition(" = ")[0] for part in line.split("\n") if " = await" in part]
    body = line.replace("\n", "\n    ")
    first = f"global {', '.join(new)}" if new else "pass"
    exec(f"async def step():\n    {first}\n    {body}", names)
    perform: Callable[[], Any] = names["step"]
    await perform()


FINAL_STATES: Mapping[str, set[str]] = {
    "succeeded": {"succeeded"},
    "failed": {"dead_lettered"},
    "canceled": {"canceled", "expired"},
    "blocked": {"scheduled"},
}


async def _check_final_state(runtime: aj.Runtime, writer: Writer, names: Mapping[str, Any]) -> str | None:
    """Describe the first run or batch whose final state is unexpected, if any."""
    for name, run in writer.runs.items():
        try:
            state = (await runtime.runs.get(names[name].id)).state
        except aj.RunNotFound:
            continue  # The run was purged.
        if run.successor is None and state not in FINAL_STATES[run.state]:
            return f"{name} is {state}, not {run.state}"
    for run in (await runtime.runs.list(limit=1000, tenant=aj.current_tenant(), state=WAITING)).runs:
        if run.finished_at is None:
            explanation = await runtime.runs.explain(run.id)
            if explanation.status != "blocked":
                return f"{run.job} {run.payload} is still {run.state}: {explanation.reasons}"
    for batch in writer.reference.batches:
        if batch.label in names and batch.is_finished:
            info = next((item for item in await runtime.batches.list() if item.id == names[batch.label].id), None)
            if info is not None and (info.ended_at is None or (info.state == "succeeded") != batch.is_done):
                return f"{batch.label} is {info.state}"
            members = {member if isinstance(member, Batch) else member.last for member in batch.members}
            counts = sum(member.is_done for member in members), len(members)
            if info is not None and ((info.done, info.total) != counts or info.done + info.failed > info.total):
                return f"{batch.label} has {info.done} done and {info.failed} failed of {info.total}, expected {counts}"
    return None


def _settings(examples: int) -> settings:
    # Shrinking takes minutes.
    phases = [Phase.generate, *([Phase.shrink] if IS_SEARCH else [])]
    checks = list(HealthCheck)
    return settings(max_examples=examples, phases=phases, database=None, deadline=None, suppress_health_check=checks)


@pytest.mark.slow
def test_small_sample_of_programs_matches_reference(sqlite_url: str) -> None:
    _play(sqlite_url, 0, 10)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["seal", "cancel_batch"])
async def test_run_blocked_by_a_failure_does_not_fail_an_open_batch(ending: str) -> None:
    program = [
        (OPERATIONS.index("run"), 0, 4, 0, 0),  # A run that fails.
        (OPERATIONS.index("open"), 0, 3, 0, 0),  # A batch with every callback.
        (OPERATIONS.index("run"), 1, 0, 0, 3),  # A member that depends on the failed run.
        (OPERATIONS.index("time"), 2, 0, 0, 0),
        (OPERATIONS.index(ending), 0, 0, 0, 0),
    ]
    player = Player(IN_MEMORY)
    async with player.runtime:
        assert await player.play(program) is None
    assert done == (["B.catch", "B.finally"] if ending == "seal" else ["B.finally"])


@pytest.mark.slow
async def test_retry_of_a_replay_continues_its_batch() -> None:
    program = [
        (OPERATIONS.index("open"), 0, 0, 3, 4),  # A sealed batch with `then`, whose member fails.
        (OPERATIONS.index("replay"), 0, 0, 0, 0),  # The replay fails too.
        (OPERATIONS.index("retry_batch"), 0, 1, 0, 0),
    ]
    player = Player(IN_MEMORY)
    async with player.runtime:
        assert await player.play(program) is None
    assert done == ["b", "A.then"]


@pytest.mark.long
@pytest.mark.parametrize("part", range(-(-PROGRAMS // BATCH_SIZE)))
def test_programs_match_reference_on_sqlite(part: int, sqlite_url: str) -> None:
    _play(IN_MEMORY if part else sqlite_url, part, BATCH_SIZE)


@pytest.mark.long
def test_programs_match_reference_on_servers(any_url: str) -> None:
    _play(any_url, 0, 15)


def _play(url: str, part: int, examples: int) -> None:
    with asyncio.Runner() as runner:
        player = Player(url)
        differing: dict[str, str] = {}
        runner.run(player.runtime.open())

        @seed(os.urandom(4) if IS_SEARCH else part)
        @_settings(examples)
        @given(programs)
        def plays(program: list[Numbers]) -> None:
            if str(program) not in differing:  # Hypothesis replays a failing program.
                difference = runner.run(player.play(program))
                if difference is None:
                    return
                print(difference)  # Print the program before Hypothesis shrinks it.
                differing[str(program)] = difference
            pytest.fail(f"actorjobs and the reference differ:\n\n{differing[str(program)]}", pytrace=False)

        try:
            plays()
        finally:
            runner.run(player.runtime.close())
