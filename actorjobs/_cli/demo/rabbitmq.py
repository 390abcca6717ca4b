"""Show the demo's queues as RabbitMQ reports them, and clean up after the demo."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager

from actorjobs._brokers.depth import BrokerDepth
from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.declaration import fetch_depths
from actorjobs._brokers.rabbitmq.topology import LEVELS
from actorjobs._cli.connection import connected_store
from actorjobs._cli.demo.jobs import QUEUES
from actorjobs._cli.demo.servers import MailServer
from actorjobs._cli.output import print_line, print_table
from actorjobs._runtime.broker import OpenTopology
from actorjobs._store.schema.tables import metadata, runs
from actorjobs.config import Settings

POLL_INTERVAL = 0.1
ENOUGH_RETRIES = 10


class QueueMonitor:
    """A poller that captures the queue depths while retries wait in the delay queues."""

    def __init__(self, settings: Settings) -> None:
        topology = Topology(settings.namespace)
        self._url = parse_broker_url(settings.broker_url)
        self._work_queues = [topology.work_queue(queue) for queue in QUEUES]
        # Messages move from long delays to short ones, so this order counts none twice.
        self._delay_queues = [topology.delay(level) for level in range(LEVELS)]
        self._depths: Mapping[str, BrokerDepth] = {}
        self.retries = 0
        """The number of messages in the delay queues at the captured moment."""

    @asynccontextmanager
    async def polling(self, mail: MailServer) -> AsyncGenerator[None]:
        """Poll during the block, and keep emails failing until enough retries are seen."""
        stop = asyncio.Event()
        mail.keep_greylisting = True
        task = asyncio.create_task(self._poll(stop))
        task.add_done_callback(lambda _: setattr(mail, "keep_greylisting", False))
        try:
            yield
        finally:
            stop.set()
            await task

    async def _poll(self, stop: asyncio.Event) -> None:
        async with connect_first(self._url, name="actorjobs:demo") as connection:
            while self.retries < ENOUGH_RETRIES and not stop.is_set():
                depths = await fetch_depths(connection, [*self._delay_queues, *self._work_queues])
                retries = sum(depth.messages for name, depth in depths.items() if name in self._delay_queues)
                if retries >= self.retries:
                    self.retries = retries
                    self._depths = depths
                await asyncio.sleep(POLL_INTERVAL)

    def print_queues(self) -> None:
        """Print the work queues, and the delay queues that were not empty."""
        rows = [
            (name, depth.messages, depth.consumers)
            for name, depth in self._depths.items()
            if depth.messages or name in self._work_queues
        ]
        print_table("RabbitMQ's queues while retries were waiting", ("queue", "ready", "consumers"), rows)


@asynccontextmanager
async def temporary_namespace(settings: Settings) -> AsyncGenerator[None]:
    """Declare the namespace's queues, and delete them and its runs after the block."""
    topology = OpenTopology(settings, list(QUEUES))
    try:
        await topology.apply()
        yield
    finally:
        try:
            await topology.delete()
        finally:
            await _delete_rows(settings)
        print_line(f"Deleted the queues and runs of namespace {settings.namespace}.")


async def _delete_rows(settings: Settings) -> None:
    run_ids = runs.select().with_only_columns(runs.c.id).where(runs.c.namespace == settings.namespace)
    async with connected_store(settings) as store, store.engine.begin() as connection:
        for table in metadata.tables.values():
            if "run_id" in table.c and "namespace" not in table.c:
                await connection.execute(table.delete().where(table.c.run_id.in_(run_ids)))
        for table in metadata.tables.values():
            if "namespace" in table.c:
                await connection.execute(table.delete().where(table.c.namespace == settings.namespace))
