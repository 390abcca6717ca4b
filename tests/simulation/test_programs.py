"""Random programs do the same work in actorjobs as in the reference: after each line, and in the end.

`make model` plays any number of them. One that differs is printed in its shortest form.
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

import actorjobs as aj
from actorjobs._model.claims import ClaimRequest, ClaimResult
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._store.records import UnblockResult
from actorjobs._worker.lease import LockFile, new_owner_id, new_worker
from tests.simulation.programs import Numbers, Writer, programs, readable
from tests.simulation.reference import CALLBACK_SECONDS, PAUSE_SECONDS, Batch

BATCH_SIZE = 50
PROGRAMS = int(os.environ.get("ACTORJOBS_PROGRAMS", "300"))
IS_SEARCH = "ACTORJOBS_PROGRAMS" in os.environ
"""Then each run plays others."""
AGAIN = aj.Retry(attempts=2, backoff=aj.Fixed(CALLBACK_SECONDS))
ONCE = aj.Retry(attempts=1)

IN_MEMORY = "sqlite://"
"""It is the fastest, but is gone after a restart."""

done: list[str] = []
"""The labels of the work that has succeeded."""
is_mended = False
playing: list[aj.Runtime] = []


def mend() -> None:
    """From now on, bad work succeeds."""
    global is_mended
    is_mended = True


def _work(label: str, bad: bool) -> dict[str, str]:
    if bad and not is_mended:
        raise ValueError(label)
    done.append(label)
    return {"key": label}


@aj.job("model:work", retry=ONCE)
async def work(label: str, bad: bool = False) -> dict[str, str]:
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
    """A unique step that takes its key from the step before."""
    return _work(f"{key}+", bad=False)


@aj.job("model:load", retry=AGAIN)
async def load(ctx: aj.JobContext, label: str) -> None:
    """Fills a batch, fails after that, and is tried again."""
    async with playing[-1].batch("load", then=call.envelope(f"{label}.then")) as batch:
        for part in (f"{label}1", f"{label}2"):
            await batch.dispatch(work.options(idempotency_key=part), part)
    if not ctx.failures:
        raise ValueError("again")
    done.append(label)


def _called(ctx: aj.JobContext, label: str) -> None:
    """`then` and `catch` take a while, since their first attempts fail."""
    if not ctx.failures and not label.endswith("finally"):
        raise ValueError("again")
    done.append(label)


@aj.job("model:call", retry=AGAIN)
async def call(ctx: aj.JobContext, label: str) -> None:
    _called(ctx, label)


@aj.job("model:unique-call", retry=AGAIN, unique=aj.Unique(("key",)))
async def unique_call(ctx: aj.JobContext, label: str, key: str = "k") -> None:
    _called(ctx, label)


JOBS = (work, slow, fragile, once, latest, follow, load, call, unique_call)


class Player:
    """Plays programs one after the other in one runtime, each for a tenant of its own."""

    def __init__(self, url: str) -> None:
        self.clock = aj.VirtualClock(datetime(2030, 1, 1, tzinfo=UTC))
        self.runtime = aj.Runtime(store=url, jobs=JOBS, clock=self.clock, grace=0)
        self._may_restart = url != IN_MEMORY
        self._count = 0
        playing[:] = [self.runtime]

    def _lose(self) -> None:
        """Let the looks for waiting runs fail during this line: then sweeps have to start them."""

        async def release(*_: object) -> UnblockResult:
            raise aj.StoreUnavailable("lost")

        vars(self.runtime.store.dependencies)["unblock"] = release

    async def _kill(self) -> None:
        """Let another worker claim runs during this line, and die."""
        attempts, lock = self.runtime.store.attempts, LockFile(new_owner_id())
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
            await self.runtime.diagnose(repair=True)  # as other workers do without a virtual clock
        while vars(store.dependencies).pop("unblock", None):
            for _ in range(4):  # sweeps come first, and what they start may let others start
                await self.clock.settle()
        await self.clock.settle()

    async def play(self, program: Sequence[Numbers]) -> str | None:
        """The program up to the line after which the work differs from the reference. None if it is the same to the
        end."""
        global is_mended
        is_mended = False
        done.clear()
        self._count += 1
        tenants = f"tenant-{self._count}", f"acme-{self._count}"
        writer = Writer(program, now=self.clock.monotonic(), may_restart=self._may_restart)
        with aj.tenant(tenants[0]):
            difference = await self._difference(writer, {"acme": tenants[1]})
        for name in writer.reference.schedules:
            await self.runtime.schedules.delete(name)
        await self.runtime.limits.resume("fragile")  # its failures do not count in the next program
        if difference is not None:  # leave nothing that would disturb the next program
            for tenant in tenants:
                await self.runtime.store.batches.delete_for_tenant(tenant)
                await self.runtime.runs.delete_many(tenant=tenant, state=[*WAITING, *TERMINAL])
            await self.clock.advance(3600)
        return difference

    async def _difference(self, writer: Writer, names: dict[str, Any]) -> str | None:
        filling = dict[str, AsyncExitStack]()

        async def fill(batch: AbstractAsyncContextManager[aj.Batch]) -> aj.Batch:
            stack = AsyncExitStack()
            entered = await stack.enter_async_context(batch)
            filling[entered.id] = stack
            return entered

        async def seal(batch: aj.Batch) -> None:
            await filling.pop(batch.id).aclose()

        names |= {**globals(), "r": self.runtime, "clock": self.clock, "fill": fill, "seal": seal}
        names |= {"lose": self._lose, "kill": self._kill}
        lines = list[str]()
        for line in writer.lines():
            lines.append(line)
            try:
                await _step(line, names)
            except aj.ActorJobsError as error:
                return readable(lines, f"{type(error).__name__}: {error}")
            await self._settle()
            real, right = Counter(done), writer.reference.done
            if real != right:
                missing, too_much = sorted((right - real).elements()), sorted((real - right).elements())
                return readable(lines, f"missing: {missing}, too much: {too_much}")
        wrong = await _wrong_end(self.runtime, writer, names)
        return None if wrong is None else readable(lines, wrong)


async def _step(line: str, names: dict[str, Any]) -> None:
    """Perform a line of a program, which awaits and sets names."""
    new = [part.partition(" = ")[0] for part in line.split("\n") if " = await" in part]
    body = line.replace("\n", "\n    ")
    first = f"global {', '.join(new)}" if new else "pass"
    exec(f"async def step():\n    {first}\n    {body}", names)
    perform: Callable[[], Any] = names["step"]
    await perform()


ENDS: Mapping[str, set[str]] = {
    "succeeded": {"succeeded"},
    "failed": {"dead_lettered"},
    "canceled": {"canceled", "expired"},
    "waits": {"scheduled"},
}


async def _wrong_end(runtime: aj.Runtime, writer: Writer, names: Mapping[str, Any]) -> str | None:
    """What has not ended as in the reference, or cannot go on and does not say why."""
    for name, run in writer.runs.items():
        try:
            state = (await runtime.runs.get(names[name].id)).state
        except aj.RunNotFound:
            continue  # it was old enough
        if run.heir is None and state not in ENDS[run.state]:
            return f"{name} is {state}, not {run.state}"
    for run in (await runtime.runs.list(limit=1000, tenant=aj.current_tenant(), state=WAITING)).runs:
        if run.finished_at is None:
            told = await runtime.runs.explain(run.id)
            if told.status != "blocked":
                return f"{run.job} {run.payload} still is {run.state}: {told.reasons}"
    for batch in writer.reference.batches:
        if batch.label in names and batch.is_over:
            info = next((one for one in await runtime.batches.list() if one.id == names[batch.label].id), None)
            if info is not None and (info.ended_at is None or (info.state == "succeeded") != batch.is_done):
                return f"{batch.label} is {info.state}"
            places = {one if isinstance(one, Batch) else one.last for one in batch.places}
            counts = sum(one.is_done for one in places), len(places)
            if info is not None and ((info.done, info.total) != counts or info.done + info.failed > info.total):
                return f"{batch.label} has done {info.done} and failed {info.failed} of {info.total}, not {counts}"
    return None


def _settings(examples: int) -> settings:
    # To shorten a program takes minutes.
    phases = [Phase.generate, *([Phase.shrink] if IS_SEARCH else [])]
    checks = list(HealthCheck)
    return settings(max_examples=examples, phases=phases, database=None, deadline=None, suppress_health_check=checks)


def test_a_few_programs_do_what_the_reference_does(sqlite_url: str) -> None:
    _play(sqlite_url, 0, 10)


@pytest.mark.long
@pytest.mark.parametrize("part", range(-(-PROGRAMS // BATCH_SIZE)))
def test_programs_do_what_the_reference_does(part: int, sqlite_url: str) -> None:
    _play(IN_MEMORY if part else sqlite_url, part, BATCH_SIZE)


@pytest.mark.long
def test_they_do_the_same_on_servers(any_url: str) -> None:
    _play(any_url, 0, 15)


def _play(url: str, part: int, examples: int) -> None:
    with asyncio.Runner() as runner:
        player, differing = Player(url), dict[str, str]()
        runner.run(player.runtime.open())

        @seed(os.urandom(4) if IS_SEARCH else part)
        @_settings(examples)
        @given(programs)
        def plays(program: list[Numbers]) -> None:
            if str(program) not in differing:  # Hypothesis plays one that differs again
                difference = runner.run(player.play(program))
                if difference is None:
                    return
                print(difference)  # as it was found, before Hypothesis shortens it
                differing[str(program)] = difference
            pytest.fail(f"actorjobs and the reference differ:\n\n{differing[str(program)]}", pytrace=False)

        try:
            plays()
        finally:
            runner.run(player.runtime.close())
