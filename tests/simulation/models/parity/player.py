"""Play a program in one variant, and record everything that the application can observe."""

from __future__ import annotations

import uuid
from collections.abc import AsyncGenerator, Awaitable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any

import asyncpg
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs.admin import BulkResult, Explanation
from actorjobs.types import Attempt, MessageRecord, Run, StepRecord
from tests.simulation.models.parity.application import JOBS, QUEUES, effects
from tests.simulation.models.parity.programs import Line, Program, Step, Tx, format_program
from tests.store.databases import is_postgres
from tests.support.waiting import until

DRAIN_SECONDS = 120
"""The virtual time in which all runs of a program finish, unless they are blocked."""
FIELDS: Mapping[type, Sequence[str]] = {
    Run: ("job", "payload", "tenant", "state", "attempt", "available_at", "finished_at"),
    Attempt: ("outcome", "started_at"),
    StepRecord: ("name", "state", "result"),
    MessageRecord: ("value", "state"),
    Explanation: ("status",),
    BulkResult: ("matched", "done", "skipped"),
}
"""The compared attributes of each type of result."""


class _Clock(aj.VirtualClock):
    def tick(self) -> None:
        """Move by an instant without waiting for the worker, which an open transaction can block.

        Otherwise, a run that loses its position would still win the tie.
        """
        self._elapsed += 0.0001


async def play(program: Program, url: str, *, with_tx: bool) -> list[str]:
    """Play a program in a new namespace, and return its answers and effects."""
    effects.clear()
    source = format_program(program)
    jobs = [job for name, job in JOBS.items() if f"{name}." in source]
    player = _Player(url, jobs)
    if not with_tx:
        program = [replace(step, tx=None) for step in program]
    await player.play([*program, Step([Line("finish()")], has_worker=True)])
    # Allowed ("Order" and "Until the merge"): the effects that belong to no order are a multiset.
    unordered = sorted(effect for order, effect in effects if not order)
    ordered = [f"{order}: {effect}" for order, effect in sorted(effects, key=itemgetter(0)) if order]
    return [*player.answers, *(f"effect: {effect}" for effect in [*ordered, *unordered])]


class _Player:
    def __init__(self, url: str, jobs: Sequence[Any]) -> None:
        self.answers: list[str] = []
        self._url = url
        self._clock = _Clock()
        self._start = self._clock.now()
        self._runtime = aj.Runtime(
            store=url, namespace=uuid.uuid4().hex, jobs=jobs, queues=QUEUES, clock=self._clock, grace=0
        )
        self._handles: dict[str, aj.RunHandle[Any]] = {}

    async def play(self, program: Program) -> None:
        for has_worker, steps in groupby(program, attrgetter("has_worker")):
            async with self._runtime if has_worker else self._runtime.client():
                await self._clock.settle()
                for step in steps:
                    await self._play_step(step)
                    if has_worker:
                        await self._clock.settle()
                    else:
                        await self._check_dependents()
                        await self._clock.advance(1)

    async def _check_dependents(self) -> None:
        """Advance the dependents of finished runs, but merge nothing.

        A client does this in the background or leaves it to a sweep, and the clock waits for neither.
        """
        resolver = self._runtime._session._resolver
        resolver.schedule_check([run.id for run in await self._runtime.runs.list(state=["succeeded", "canceled"])])
        await until(lambda: resolver.is_idle)

    async def _play_step(self, step: Step) -> None:
        async with AsyncExitStack() as stack:
            if step.has_worker and not self._is_atomic(step):
                await stack.enter_async_context(self._paused())
            groups = [[line] for line in step.lines] if step.tx is Tx.SEPARATE else [step.lines]
            for lines in groups:
                async with self._transaction(step.tx) as tx:
                    for line in lines:
                        await self._play_line(line, tx)
                        self._clock.tick()

    def _is_atomic(self, step: Step) -> bool:
        """Return `True` if the result of a step cannot depend on when the worker claims."""
        code = " ".join(line.code for line in step.lines)
        if len(step.lines) == 1:
            return not code.startswith("fill_batch") and "_many" not in code
        # Allowed ("Until the merge"): a message can finish the head of an order, and the worker
        # would then start the next run without seeing its duplicate.
        return step.tx in (Tx.SESSION, Tx.RAW) and "runs.send" not in code

    @asynccontextmanager
    async def _paused(self) -> AsyncGenerator[None]:
        for queue in QUEUES:
            await self._runtime.queues.pause(queue)
        yield
        await self._clock.settle()
        for queue in QUEUES:
            await self._runtime.queues.resume(queue)

    @asynccontextmanager
    async def _transaction(self, kind: Tx | None) -> AsyncGenerator[Any]:
        if kind is None:
            yield None
        elif kind is Tx.RAW and is_postgres(self._url):
            connection = await asyncpg.connect(self._url)
            try:
                async with connection.transaction():
                    yield connection
            finally:
                await connection.close()
        else:
            async with AsyncSession(self._runtime.store.engine) as session, session.begin():
                yield session

    async def _play_line(self, line: Line, tx: Any) -> None:
        names = {
            "aj": aj,
            "clock": self._clock,
            "dispatch_many": self._dispatch_many,
            "fill_batch": self._fill_batch,
            "finish": self._finish,
            "from_now": self._from_now,
            "read": self._read,
            "runs": self._runtime.runs,
            "tx": tx,
        }
        try:
            call = eval(line.code, JOBS | names | self._handles)
        except NameError:  # The variable's dispatch has failed, or was removed by shrinking.
            return
        if line.target:
            await self._merge_into(self._handles[line.target].id)
        result = await _capture(call)
        self.answers.append(f"{line}: {self._describe(result)}")
        if isinstance(result, aj.RunHandle):
            self._handles[line.variable] = result

    async def _merge_into(self, run_id: str) -> None:
        # Allowed ("Until the merge"): an operation on the earlier run's ID doesn't see the dispatch.
        run = await _capture(self._runtime.runs.get(run_id))
        if isinstance(run, Run) and not run.is_blocked:
            await self._runtime._session._resolver.merge([run.id])

    def _describe(self, value: object) -> object:
        """Describe a result without its IDs, which are random."""
        if isinstance(value, list | tuple):
            return [self._describe(item) for item in value]
        if isinstance(value, aj.RunHandle):
            return "a handle"  # Allowed ("Handle"): `existing` and the ID can differ.
        if isinstance(value, Exception):
            return type(value).__name__
        if isinstance(value, datetime):
            return round((value - self._start).total_seconds(), 1)
        if isinstance(value, Mapping):
            return {key: item for key, item in value.items() if key != "run_id"}
        if isinstance(value, Run) and value.available_at <= self._clock.now():
            # Allowed ("Until the merge"): the run is blocked, so it can become due later.
            value = replace(value, available_at=self._start)
        if type(value) in FIELDS:
            return " ".join(f"{name}={self._describe(getattr(value, name))}" for name in FIELDS[type(value)])
        return value

    # --- functions for programs --------------------------------------------------------------------------------------

    def _from_now(self, seconds: float) -> datetime:
        return self._clock.now() + timedelta(seconds=seconds)

    async def _dispatch_many(self, *envelopes: aj.Envelope, tx: Any) -> aj.RunHandle[Any]:
        return (await self._runtime.dispatch_many(envelopes, tx=tx))[-1]

    async def _fill_batch(self, *envelopes: aj.Envelope, then: aj.Envelope) -> aj.RunHandle[Any]:
        async with self._runtime.batch("batch", then=then) as batch:
            handles = [await batch.dispatch(envelope) for envelope in envelopes]
        return handles[-1]

    async def _read(self, run_id: str) -> list[object]:
        """Return the answer of every read for an ID."""
        runs = self._runtime.runs
        reads = [runs.get, runs.explain, runs.progress, runs.attempts, runs.steps, runs.messages]
        reads += [partial(runs.wait, timeout=0), self._read_result]
        return [await _capture(read(run_id)) for read in reads]

    async def _read_result(self, run_id: str) -> object:
        # The handle of a replay is unusable after its runtime has been reopened.
        return await self._runtime.runs.handle(run_id, "plain").result(0)

    async def _finish(self) -> None:
        """Let the runs finish, and record the answers for every ID and for the lists."""
        await self._clock.advance(DRAIN_SECONDS)
        variables: dict[str, list[str]] = {}
        for name, handle in self._handles.items():
            run = await _capture(self._runtime.runs.get(handle.id))
            answers = [run, await _capture(self._read_result(handle.id))]
            if isinstance(run, Run):
                if run.id in variables:  # Reads are slow, so only the ID of a joining dispatch gets all of them.
                    answers = await self._read(handle.id)
                variables.setdefault(run.id, []).append(name)
            self.answers += [f"{name}: {self._describe(answer)}" for answer in answers]
        listed = await self._runtime.runs.list()
        self.answers += sorted(f"listed as {variables.get(run.id, [])}: {self._describe(run)}" for run in listed)
        self.answers.append(f"counts: {sorted((await self._runtime.runs.counts()).states.items())}")


async def _capture(call: Awaitable[object]) -> object:
    """Return the result of a call, or its error."""
    try:
        return await call
    except aj.ActorJobsError as error:
        return error
