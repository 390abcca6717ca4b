"""Kill workers in the middle of chunks. Every row is written exactly once."""

from __future__ import annotations

import random
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs.config import EMBEDDED
from tests.system.apps.chunk_app import Row, count, insert
from tests.system.support.fleet import choose_seed
from tests.system.test_crash import Fleet, forget, wait_until_finished

ROWS = 600

pytestmark = pytest.mark.long


async def test_no_row_is_written_twice(system_store_url: str, tmp_path: Path) -> None:
    await run_with_kills(system_store_url, EMBEDDED, "default", tmp_path)


async def test_no_row_is_written_twice_on_rabbitmq(postgres_url: str, rabbitmq_server: str, tmp_path: Path) -> None:
    namespace = f"chunks-{uuid4().hex[:12]}"
    try:
        await run_with_kills(postgres_url, rabbitmq_server, namespace, tmp_path)
    finally:
        await forget(rabbitmq_server, namespace)


async def run_with_kills(store: str, broker: str, namespace: str, directory: Path) -> None:
    seed = choose_seed()
    points = ["inserted", "completed", "committed"] * 2
    kills = dict(zip(random.Random(seed).sample(range(ROWS), len(points)), points, strict=True))
    rows = [Row(n=n, dies_at=kills.get(n, "")) for n in range(ROWS)]
    environment = {"ACTORJOBS_STORE_URL": store, "ACTORJOBS_BROKER_URL": broker, "ACTORJOBS_NAMESPACE": namespace}
    fleet = Fleet("tests.system.apps.chunk_app:runtime", environment, directory)
    async with aj.Runtime(store=store, broker=broker, namespace=namespace, jobs=[insert, count]).client() as client:
        async with client.store.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE chunk_rows (n integer)"))
        await client.dispatch_many([*insert.envelopes(rows), *count.envelopes(rows)])
        try:
            for _ in range(2):
                await fleet.start()
            await wait_until_finished(client, fleet)
        finally:
            await fleet.stop()
            async with client.store.engine.begin() as connection:
                written = sorted(await connection.scalars(text("SELECT n FROM chunk_rows")))
                await connection.execute(text("DROP TABLE chunk_rows"))
        assert written == list(range(ROWS)), f"seed {seed}"
        assert (await client.runs.counts()).states[aj.RunState.SUCCEEDED] == 2 * ROWS, f"seed {seed}"
