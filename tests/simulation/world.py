"""Perform a scenario, end its faults, and check the outcome."""

from __future__ import annotations

import asyncio
import traceback
from contextlib import suppress
from unittest.mock import patch

import actorjobs as aj
from actorjobs._engine.outcome import postponed
from tests.simulation.clients import Clients
from tests.simulation.cluster import Cluster
from tests.simulation.databases import Database, read_parts, read_waiting_run_ids
from tests.simulation.features import FAILED, KINDS, RETENTION, TRANSACTIONAL
from tests.simulation.invariants import (
    check_outcome,
    check_reports,
    check_rows,
    check_stream,
    check_tick,
    check_waits,
    expect,
    lacks_input,
)
from tests.simulation.ledger import Ledger, Violation
from tests.simulation.operators import Operator
from tests.simulation.scenarios import Event, Scenario, format_scenario
from tests.simulation.service import Service

TIMEOUT_SECONDS = 120
HEALING_ROUNDS = 12
HEALING_SECONDS = 4000
"""The length of a round, which covers the longest delay of a suspected poison run."""


def simulate(database: Database, scenario: Scenario) -> Ledger:
    """Run a scenario on an empty database, up to the first event with a violation."""
    ledger = Ledger()
    try:
        database.run(World(database, ledger, scenario).run())
    except Exception as error:
        ledger.trace.append(traceback.format_exc())
        ledger.violations.append(Violation("errors", type(error).__name__, str(error)))
    return ledger


class World:
    def __init__(self, database: Database, ledger: Ledger, scenario: Scenario) -> None:
        jobs = {job for verb, *words in scenario if verb == "dispatch" for job in KINDS[words[0]].jobs}
        settings = {word for verb, *words in scenario if verb == "enable" for word in words}
        self._scenario = scenario
        self._ledger = ledger
        self._service = Service(ledger)
        self._cluster = Cluster(database, self._service, sorted(jobs), settings)
        self._clients = Clients(self._cluster)
        self._operator = Operator(self._cluster)

    async def run(self) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS), self._cluster:
            try:
                for event in self._scenario:
                    await self._perform(event)
                    if self._ledger.violations:
                        return
                await self._check(await self._heal())
            finally:  # Killed workers come back to life while they are closed.
                self._service.ledger = Ledger()

    async def _perform(self, event: Event) -> None:
        service, cluster = self._service, self._cluster
        self._ledger.turn += 1
        self._ledger.trace.append(f"> {format_scenario([event])}")
        match event:
            case "enable", _:
                pass
            case "outage", target:
                service.outages.add(target)
            case "busy", target:
                service.busy.add(target)
            case "crash", target:
                service.crashes.add(target)
            case ["slow"]:
                service.is_slow = True
            case ["recover"]:
                service.recover()
            case "advance", seconds if seconds > RETENTION:
                await self._outlast_retention(seconds)
            case "advance", seconds:
                await cluster.clock.advance(seconds)
            case verb, *arguments:
                [actor] = (actor for actor in (self._clients, self._operator, cluster) if hasattr(actor, verb))
                await getattr(actor, verb)(*arguments)
                await cluster.clock.settle()
        await cluster.supervise()

    async def _outlast_retention(self, seconds: float) -> None:
        # An old release postpones a run once a minute, and days of that would look like a livelock.
        with patch.object(postponed, "__defaults__", (HEALING_SECONDS,)):
            await self._cluster.clock.advance(seconds)
        for request in self._ledger.requests.values():
            if request.kind == "expiring" and not request.calls:  # It is too late to retry the expired run.
                request.withdrawn.add("request")

    async def _heal(self) -> list[aj.types.Run]:
        """End all faults, approve all orders, and retry the dead letters."""
        for verb in ("recover", "roll_forward", "resume"):
            await self._perform((verb,))
        for number in self._ledger.requests:
            await self._operator.batch(number, "seal")
        previous: list[aj.types.Run] = []
        for rounds_left in reversed(range(HEALING_ROUNDS)):
            for number, request in self._ledger.requests.items():
                if request.effects["ship"] <= request.effects["refund"] or request.restored_in:
                    await self._clients.approve(number)
            await self._perform(("advance", HEALING_SECONDS))
            runs = await self._operator.list_runs()
            failed = [run for run in runs if run.state in ("dead_lettered", "expired") and not run.replayed_as]
            if not rounds_left or (all(run.finished_at for run in runs) and failed in ([], previous)):
                break
            previous = failed
            if any(run.state == "running" for run in runs):  # A new leader has yet to observe a dead worker.
                self._cluster.watch(self._cluster.workers[1])
            await self._recover(failed)
        return runs

    async def _recover(self, failed: list[aj.types.Run]) -> None:
        """Run the recommended bulk retry, and then follow the advice for each run that it left."""
        await self._perform(("bulk", "retry"))
        run_ids = {run.id for run in failed}
        for run in await self._operator.list_runs(state=FAILED):
            if run.id in run_ids:
                self._ledger.turn += 1
                if not await self._operator.apply_late(run):
                    await self._operator.follow_advice(run, 0, ("retry", "replay"))
                await self._cluster.clock.settle()

    async def _check(self, runs: list[aj.types.Run]) -> None:
        ledger, api = self._ledger, self._cluster.client
        for run in runs:
            request = self._operator.request_of(run)
            error = run.errors[-1].message if run.errors and run.state != "succeeded" else ""
            ledger.trace.append(
                f"= request {request.number}, run {run.id[-4:]}: {run.job} {run.state.value} {run.reason or ''} {error}"
            )
            if run.finished_at is None:
                expect(
                    ledger,
                    lacks_input(request),
                    "progress",
                    request,
                    " ".join((await api.runs.explain(run.id)).reasons),
                )
            check_tick(ledger, request, run)
            if "all_callbacks" in self._cluster.settings:
                check_reports(ledger, request, run.id, await api.runs.history(run.id))
            if request.kind == "streamed" and run.state == "succeeded":
                check_stream(ledger, request, run, [entry async for entry in api.runs.read_stream(run.id, after=0)])
        for request in ledger.requests.values():
            if request.bounds is not None:
                with suppress(aj.errors.UnknownSchedule):
                    if (await api.schedules.get(request.schedule_name)).missed:  # A tick was late at the end.
                        request.withdrawn.add("schedule")
            check_outcome(ledger, request)
            if request.kind in TRANSACTIONAL:
                check_rows(ledger, request, await read_parts(self._cluster.database, request.number))
            if request.batch_id is not None:
                with suppress(aj.RunNotFound):
                    batch = await api.batches.get(request.batch_id)
                    expect(ledger, batch.ended_at, "progress", request, "the batch has not finished")
        if all(run.finished_at for run in runs):
            check_waits(ledger, await read_waiting_run_ids(self._cluster.database))
