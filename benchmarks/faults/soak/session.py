"""Alternate between injecting faults and draining, and then collect the evidence."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import aio_pika
import asyncpg  # type: ignore[import-untyped]

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from benchmarks.faults.servers import Postgres, RabbitMQ
from benchmarks.faults.soak.evidence import CREATE_EFFECTS, DIRECTORY_VARIABLE, SELECT_EFFECTS, Effect, Item
from benchmarks.faults.soak.hosts import Activity, Host, LossyNetwork, start_host
from benchmarks.faults.soak.injector import Injector, Stalled
from benchmarks.faults.soak.invariants import History
from benchmarks.faults.soak.jobs import ALL_QUEUES, HOSTS, JOBS, PROBE_QUEUE
from benchmarks.faults.soak.workload import Workload, retry

FAULTS_PER_ROUND = 100
"""A drain follows each round, because a later kill could free a stuck run and hide it."""
DRAIN_TIMEOUT = 300.0
"""The time for which a drain may make no progress."""
_STATES = "SELECT id::text, state FROM actorjobs_runs UNION ALL SELECT id::text, state FROM actorjobs_batches"
_DELAYED = """SELECT id::text, batch, order_key FROM actorjobs_runs
  WHERE lost_attempts > 0 AND available_at BETWEEN now() + interval '10 seconds' AND now() + interval '1 hour'"""
"""The poison suspects whose delay is too long to wait for."""
_UNFINISHED = f"SELECT id FROM ({_STATES}) AS states WHERE state NOT IN ('succeeded', 'dead_lettered', 'failed')"
_UNFINISHED_WITHOUT_DELAYED = f"""WITH delayed AS ({_DELAYED}) {_UNFINISHED}
  EXCEPT SELECT id FROM delayed
  EXCEPT SELECT runs.id::text FROM actorjobs_runs AS runs JOIN delayed USING (order_key) WHERE state <> 'running'
  EXCEPT SELECT batches.id::text FROM actorjobs_batches AS batches JOIN delayed
    ON right(delayed.batch, 36) = batches.id::text OR delayed.id = filler_id::text"""
"""A delayed run also holds up its ordered key, and the batch that it belongs to or fills."""
_DEAD_LETTERS = "SELECT id FROM actorjobs_runs WHERE state = 'dead_lettered'"
_OUTCOMES = "SELECT outcome, count(*) FROM actorjobs_attempts WHERE outcome <> 'succeeded' GROUP BY outcome"
_DUMPED_TABLES = ("runs", "attempts", "steps", "waits", "messages", "events", "dependencies", "batches", "workers")


@dataclass
class Session:
    """The servers, hosts and client of one soak test.

    Attributes:
        delayed: The poison suspects that had a long delay during a drain.
        rescheduled: The poison suspects whose delay was skipped after the last fault.
        errors: The failures of the workers themselves, such as an unexpected exit.
        drain_seconds: The duration of each drain.
    """

    directory: Path
    store_url: str
    postgres: Postgres
    rabbitmq: RabbitMQ
    hosts: Sequence[Host]
    client: aj.Runtime
    workload: Workload
    activity: Activity
    injector: Injector
    delayed: set[str] = field(default_factory=set)
    rescheduled: set[str] = field(default_factory=set)
    errors: list[str] = field(default_factory=list)
    drain_seconds: list[float] = field(default_factory=list)

    async def run(self, faults: int) -> None:
        """Inject the faults in rounds, stopping early if a round does not drain or has a dead letter."""
        await self._drain()
        while not self.errors and (remaining := faults - self.injector.counts.total()):
            await self._run_round(min(remaining, FAULTS_PER_ROUND))
            print(f"{self.injector.counts.total()} of {faults} faults injected", flush=True)
            if await self._query(_DEAD_LETTERS):
                break
        if not self.errors:
            await self._drain(skip_delays=True)
        for host in self.hosts:
            # A new worker exits if the database is down, and is started again.
            crashed = filter(host.has_started, host.unexpected_exits)
            self.errors += [f"Worker {pid} on {host.name} exited unexpectedly." for pid in crashed]

    async def _run_round(self, faults: int) -> None:
        stop = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            dispatching = group.create_task(self.workload.run(stop))
            try:
                await self.injector.inject(faults)
            except Stalled as error:
                self.errors.append(str(error))
            stop.set()
            healed_at = time.monotonic()
            if (await asyncio.wait([dispatching], timeout=DRAIN_TIMEOUT))[1]:
                self.errors.append("The client's dispatches did not return after the faults had healed.")
                dispatching.cancel()
                return
        await self._drain()
        self.drain_seconds.append(time.monotonic() - healed_at)

    async def _drain(self, *, skip_delays: bool = False) -> None:
        """Wait until all runs have finished, and every worker performs runs and uses RabbitMQ.

        Delayed poison suspects stay in the queue, unless `skip_delays` is set. The delays
        protect healthy runs from faults, so they may be skipped only after the last fault.
        """
        sql = _UNFINISHED if skip_delays else _UNFINISHED_WITHOUT_DELAYED
        previous: set[Any] = set()
        deadline = time.monotonic() + DRAIN_TIMEOUT
        for number in range(HOSTS):
            await self.workload.probe(number)
        while (unfinished := set(await self._query(sql))) or not await self._are_all_consuming():
            if previous - unfinished:  # The backlog of an ordered key can take minutes.
                deadline = time.monotonic() + DRAIN_TIMEOUT
            previous = unfinished
            if time.monotonic() > deadline:
                cause = (
                    f"{len(unfinished)} runs or batches are unfinished" if unfinished else "a worker has no consumer"
                )
                self.errors.append(f"After {DRAIN_TIMEOUT:.0f} s without progress, {cause}.")
                return
            for run_id, *_ in await self._query(_DELAYED):
                self.delayed.add(run_id)
                if skip_delays:
                    await retry(partial(self.client.runs.reschedule, run_id, datetime.now(UTC)))
                    self.rescheduled.add(run_id)
            await asyncio.sleep(0.5)

    async def _are_all_consuming(self) -> bool:
        topology = Topology(self.client.settings.namespace)
        async with await aio_pika.connect(self.rabbitmq.url) as connection:
            channel = await connection.channel()
            names = [topology.work_queue(PROBE_QUEUE.format(number)) for number in range(HOSTS)]
            try:
                queues = [await channel.declare_queue(name, passive=True) for name in names]
            except aio_pika.exceptions.ChannelNotFoundEntity:
                return False
        return all(queue.declaration_result.consumer_count for queue in queues)

    async def read_history(self) -> History:
        states = dict(await self._query(_STATES))
        effects = [Effect(Item(*row[:3]), *row[3:]) for row in await self._query(SELECT_EFFECTS)]
        self.activity.refresh()
        return History(self.activity.events, effects, states, self.injector.freezes, self.injector.partitions)

    async def count_outcomes(self) -> dict[str, int]:
        return dict(await self._query(_OUTCOMES))

    async def dump_tables(self) -> None:
        """Save the tables that explain a failure, because the database is deleted afterward."""
        for table in ("soak_effects", "pg_stat_activity", *(f"actorjobs_{name}" for name in _DUMPED_TABLES)):
            rows = await self._query(f"SELECT row_to_json(rows) FROM {table} AS rows")
            (self.directory / f"{table}.jsonl").write_text("".join(f"{row}\n" for (row,) in rows), encoding="utf-8")

    async def _query(self, sql: str) -> list[Any]:
        return await query(self.store_url, sql)


async def query(url: str, sql: str) -> list[Any]:
    connection = await asyncpg.connect(url)
    try:
        return [tuple(row) for row in await connection.fetch(sql)]
    finally:
        await connection.close()


async def create_tables(url: str) -> None:
    store = await open_store(url, namespace="default", clock=SystemClock())
    try:
        await store.open(migrate=True)
    finally:
        await store.close()
    await query(url, CREATE_EFFECTS)


@asynccontextmanager
async def open_session(directory: Path, *, seed: int, lease: float) -> AsyncGenerator[Session]:
    """Start private servers, the client, and the hosts."""
    os.environ[DIRECTORY_VARIABLE] = str(directory)
    async with AsyncExitStack() as stack:
        postgres = await stack.enter_async_context(Postgres())
        rabbitmq = await stack.enter_async_context(RabbitMQ())
        store_url = await postgres.create_database("soak")
        await create_tables(store_url)
        network = await stack.enter_async_context(LossyNetwork())
        client: aj.Runtime = aj.Runtime(
            store=await network.route(store_url),
            broker=await network.route(rabbitmq.url),
            jobs=list(JOBS.values()),
            queues=ALL_QUEUES,
        )
        await stack.enter_async_context(client.client())
        urls = {"ACTORJOBS_STORE_URL": store_url, "ACTORJOBS_BROKER_URL": rabbitmq.url}
        hosts = [await stack.enter_async_context(start_host(number, directory, urls, lease)) for number in range(HOSTS)]
        activity = Activity(directory)
        injector = Injector(
            hosts=hosts,
            client_network=network,
            postgres=postgres,
            rabbitmq=rabbitmq,
            activity=activity,
            lease=lease,
            random=Random(f"faults {seed}"),
            log=stack.enter_context((directory / "faults.log").open("w")),
        )
        workload = Workload(client, Random(f"workload {seed}"))
        yield Session(directory, store_url, postgres, rabbitmq, hosts, client, workload, activity, injector)
