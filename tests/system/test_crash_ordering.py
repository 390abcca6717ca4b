"""Kill workers at random. Every event is applied once, in the order of its account."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import select

import actorjobs as aj
from tests.brokers.topologies import forget
from tests.system.apps.ordered_app import JOBS, ledger
from tests.system.support.fleet import choose_seed
from tests.system.test_crash import EMBEDDED, Fleet, wait_until_finished

pytestmark = pytest.mark.long

EVENTS = 120
ACCOUNTS = 8


async def test_order_survives_kills(system_store_url: str, tmp_path: Path) -> None:
    await run_crash_test(system_store_url, EMBEDDED, "default", tmp_path)


async def test_order_survives_kills_on_rabbitmq(postgres_url: str, rabbitmq_server: str, tmp_path: Path) -> None:
    namespace = f"order-{uuid4().hex[:12]}"
    try:
        await run_crash_test(postgres_url, rabbitmq_server, namespace, tmp_path)
    finally:
        await forget(rabbitmq_server, namespace)


async def run_crash_test(store: str, broker: str, namespace: str, directory: Path) -> None:
    seed = choose_seed()
    rng = random.Random(seed)
    settings = {"STORE_URL": store, "BROKER_URL": broker, "NAMESPACE": namespace, "COUNT_LOST_ATTEMPTS": "false"}
    environment = {f"ACTORJOBS_{name}": value for name, value in settings.items()}
    fleet = Fleet("tests.system.apps.ordered_app:runtime", environment, directory)
    events = [(rng.randrange(ACCOUNTS), number) for number in range(EVENTS)]
    # The client lacks one of the jobs, so the workers must assign the keys of its runs.
    async with aj.Runtime(store=store, broker=broker, namespace=namespace, jobs=JOBS[:1]).client() as client:
        async with client.store.engine.begin() as tx:
            await tx.run_sync(ledger.create)
        await client.dispatch_many([rng.choice(JOBS).envelope(*event) for event in events])
        try:
            for _ in range(2):
                await fleet.start()
            for progress in range(10, EVENTS, 25):
                while (await client.runs.counts()).states[aj.RunState.SUCCEEDED] < progress:
                    await asyncio.sleep(0.05)
                victim = rng.choice(fleet.processes)
                rng.choice([victim.kill, victim.kill, victim.terminate])()
                await victim.wait()
                await fleet.replace_dead()
            await wait_until_finished(client, fleet)
        finally:
            await fleet.stop()
        async with client.store.engine.begin() as tx:
            rows = await tx.execute(select(ledger.c.account, ledger.c.number).order_by(ledger.c.account, ledger.c.id))
            await tx.run_sync(ledger.drop)
    assert [tuple(row) for row in rows] == sorted(events), f"seed {seed}"
