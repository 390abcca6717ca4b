"""The faults. A round injects one fault into all systems concurrently, on its own servers."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from benchmarks.faults.analysis import find_resume_seconds
from benchmarks.faults.cell import Cell
from benchmarks.faults.evidence import POISON, VICTIM
from benchmarks.faults.presets import System
from benchmarks.faults.servers import Server
from benchmarks.faults.workers import RESTART_DELAY
from benchmarks.systems import POSTGRESQL, RABBITMQ, VALKEY

HORIZON_SECONDS = 90.0
"""The time after a fault has ended within which an accepted job must finish."""
GRACE_SECONDS = 10.0
"""Docker's delay between SIGTERM and SIGKILL."""
TAKEOVER_SECONDS = 200.0
"""The longest freeze or partition. It exceeds RabbitMQ's heartbeat timeout."""
POISON_SECONDS = 180.0
"""The longest observation of a poison job. actorjobs delays the fourth execution for longer."""
_STEADY_STATE_SECONDS = 15.0
_POISON_LOOP_CRASHES = 30
"""More crashes than RabbitMQ's default delivery limit of 20 allows."""


@dataclass(slots=True)
class Round:
    """The cells of one fault and their servers."""

    cells: Sequence[Cell]
    servers: Mapping[str, Server]
    starts: asyncio.Semaphore
    """Staggers the startup of cells across all rounds, because it takes most of the CPU time."""

    async def each(self, step: Callable[[Cell], Awaitable[object]]) -> None:
        """Run a step in all cells concurrently. A cell in which it fails drops out."""

        async def run(cell: Cell) -> None:
            try:
                await step(cell)
            except Exception as error:
                cell.error = f"{type(error).__name__}: {error}"
                await cell.close()

        async with asyncio.TaskGroup() as group:
            for cell in self.cells:
                if cell.error is None:
                    group.create_task(run(cell))

    async def start(self, *, proxied: bool = False) -> None:
        """Start all cells, and wait until they are all idle and in a steady state."""

        async def start(cell: Cell) -> None:
            async with self.starts:
                await cell.provision(self.servers)
                await cell.start_producer()
                await cell.start_workers(proxied=proxied)

        await self.each(start)
        # The random delay lets the fault hit the heartbeats at any phase.
        await asyncio.sleep(_STEADY_STATE_SECONDS + random.uniform(0, 5))


async def _lead_in(cell: Cell) -> None:
    await cell.start_long_jobs()
    await cell.send_jobs(20)
    if any(len(cell.history.executions(job)) > 1 for job in cell.long_jobs):
        raise RuntimeError("A long job restarted before the fault, probably for lack of CPU time. Lower --parallel.")


async def _observe(cell: Cell, *, since: float, ended_at: float) -> None:
    """Wait until no job can be finished or repeated anymore, or until the horizon."""
    quiet_at = ended_at + cell.system.redelivery_seconds
    await cell.wait_until(
        lambda: time.time() > quiet_at and cell.history.is_complete(time.time()), deadline=ended_at + HORIZON_SECONDS
    )
    await cell.finish(since=since)


async def _kill(current: Round, *, graceful: bool) -> None:
    async def inject(cell: Cell) -> None:
        await _lead_in(cell)
        if graceful:
            cell.workers[VICTIM].terminate()
            await asyncio.gather(cell.send_jobs(20), asyncio.sleep(GRACE_SECONDS))
        killed_at = time.time()
        await cell.workers[VICTIM].kill()
        await cell.send_jobs(40)
        await _observe(cell, since=killed_at, ended_at=killed_at)

    await current.start()
    await current.each(inject)


async def _restart(current: Round) -> None:
    """Kill the victim, and restart it with the same host name and temporary directory."""

    async def restart(cell: Cell) -> None:
        await asyncio.sleep(RESTART_DELAY)
        await cell.workers[VICTIM].start()

    async def inject(cell: Cell) -> None:
        await _lead_in(cell)
        killed_at = time.time()
        await cell.workers[VICTIM].kill()
        cell.release_long_jobs()  # Otherwise, they would never end on the restarted victim.
        await asyncio.gather(restart(cell), cell.send_jobs(40))
        await _observe(cell, since=killed_at, ended_at=killed_at)

    await current.start()
    await current.each(inject)


async def _isolate(current: Round, *, frozen: bool) -> None:
    """Freeze or partition the victim until the other worker has taken over its long jobs."""

    async def inject(cell: Cell) -> None:
        victim = cell.workers[VICTIM]
        begin, end = (victim.freeze, victim.thaw) if frozen else (cell.network.partition, cell.network.heal)
        await _lead_in(cell)
        began_at = time.time()
        begin()
        await cell.send_jobs(40)
        await cell.wait_until(
            lambda: find_resume_seconds(cell.history, cell.long_jobs, began_at) is not None,
            deadline=began_at + TAKEOVER_SECONDS,
        )
        await asyncio.sleep(1)  # A stale handler that is still running needs time to leave evidence.
        end()
        ended_at = time.time()
        await cell.send_jobs(20)
        cell.release_long_jobs()
        await _observe(cell, since=began_at, ended_at=ended_at)

    await current.start(proxied=not frozen)
    await current.each(inject)


async def _outage(current: Round, *, kinds: Sequence[str], downtime: float, release_after: float) -> None:
    """Kill servers while jobs are running, waiting and being dispatched.

    The long jobs end `release_after` seconds after the kill.
    """
    servers = [current.servers[kind] for kind in kinds if kind in current.servers]

    async def restart() -> None:
        await asyncio.gather(*(server.kill() for server in servers))
        await asyncio.sleep(downtime)
        for server in servers:  # Valkey follows RabbitMQ, so that both outages are about equally long.
            await server.start()

    async def dispatch(cell: Cell) -> None:
        asyncio.get_running_loop().call_later(release_after, cell.release_long_jobs)
        while not restarting.done():
            await cell.send_jobs(1, interval=1.0)

    async def observe(cell: Cell) -> None:
        available_at = (current.servers[VALKEY] if cell.system.broker == VALKEY else servers[0]).available_at
        cell.outage_seconds = round(available_at - killed_at, 1)
        await cell.send_jobs(20)
        await _observe(cell, since=available_at, ended_at=available_at)

    await current.start()
    await current.each(Cell.start_long_jobs)
    await current.each(lambda cell: cell.send_jobs(20))
    await current.each(lambda cell: cell.send_jobs(40, interval=0.04, seconds=1.0))  # Build up a backlog.
    killed_at = time.time()
    async with asyncio.TaskGroup() as group:
        restarting = group.create_task(restart())
        await current.each(dispatch)
    await current.each(observe)


async def _poison(current: Round) -> None:
    async def inject(cell: Cell) -> None:
        def is_decided() -> bool:
            history = cell.history
            crashes = len(history.executions(POISON))
            has_stopped = crashes > 0 and not history.is_poison_active(time.time())
            return history.is_complete(time.time()) and (has_stopped or crashes >= _POISON_LOOP_CRASHES)

        await cell.send_jobs(20, seconds=2.0)
        sent_at = time.time()
        cell.send(POISON, 0.25)
        await cell.send_jobs(80, interval=0.5, seconds=2.0)
        await cell.wait_until(is_decided, deadline=sent_at + POISON_SECONDS)
        await cell.finish(since=sent_at)

    await current.start()
    await current.each(inject)


async def _wipe(current: Round) -> None:
    async def enqueue(cell: Cell) -> None:
        async with current.starts:
            await cell.provision(current.servers)
            await cell.start_producer()
        await cell.send_jobs(100, interval=0.05, seconds=0.25)
        await cell.require(
            lambda: sum(job.returned_at is not None for job in cell.history.healthy) == 100, "the dispatches to return"
        )

    async def work(cell: Cell) -> None:
        async with current.starts:
            await cell.start_producer()
            await cell.start_workers()
        # Both workers have finished newer jobs, so the old jobs have had their turn.
        ready_at = time.time()
        await cell.wait_until(lambda: cell.history.is_complete(time.time()), deadline=ready_at + 30)
        await cell.finish(since=ready_at)

    await current.each(enqueue)
    for kind in (RABBITMQ, VALKEY):
        if kind in current.servers:
            await current.servers[kind].wipe()
    await current.each(work)


@dataclass(frozen=True, slots=True)
class Fault:
    """A scenario, and the servers of which a system must use one to be affected."""

    run: Callable[[Round], Awaitable[None]]
    servers: tuple[str, ...] = (POSTGRESQL, RABBITMQ, VALKEY)


_BROKERS = (RABBITMQ, VALKEY)
_DATABASE = (POSTGRESQL,)

FAULTS = {
    "kill": Fault(partial(_kill, graceful=False)),
    "restart": Fault(_restart),
    "term": Fault(partial(_kill, graceful=True)),
    "freeze": Fault(partial(_isolate, frozen=True)),
    "partition": Fault(partial(_isolate, frozen=False)),
    "broker": Fault(partial(_outage, kinds=_BROKERS, downtime=0, release_after=5), _BROKERS),
    "database": Fault(partial(_outage, kinds=_DATABASE, downtime=1, release_after=15), _DATABASE),
    "database-long": Fault(partial(_outage, kinds=_DATABASE, downtime=35, release_after=25), _DATABASE),
    "database-outlasted": Fault(partial(_outage, kinds=_DATABASE, downtime=20, release_after=55), _DATABASE),
    "poison": Fault(_poison),
    "wipe": Fault(_wipe, _BROKERS),
}


def is_applicable(fault: str, system: System) -> bool:
    is_affected = not {system.store, system.broker}.isdisjoint(FAULTS[fault].servers)
    return is_affected and (system.faults is None or fault in system.faults)
