"""Fill a store with finished runs and attempts, using SQL because it is faster."""

from __future__ import annotations

from contextlib import suppress

from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine

CHUNK = 100_000
PAYLOAD = '{"email":"someone-%s@example.org","title":"a title of some length, as such titles are"}'

# One in 100,000 runs is of a rare job, as many have a tenant, and one in 50,000 has a tag.
# One in 100 is a dead letter, and one in 200 was canceled.
RUNS = """
INSERT INTO actorjobs_runs (id, namespace, job, queue, priority, state, attempt, max_attempts, payload, tags,
  inserted_at, available_at, claimed_at, attempted_at, finished_at, claimed_by,
  error_group, tenant)
SELECT {id}, :namespace, CASE WHEN n % 100000 = 7 THEN 'bench:rare' ELSE 'bench:noop' END, 'bench', 4,
  CASE WHEN n >= :waiting_from THEN 'queued' WHEN n % 100 = 3 THEN 'dead_lettered' WHEN n % 200 = 5 THEN 'canceled'
    ELSE 'succeeded' END,
  CASE WHEN n >= :waiting_from THEN 0 ELSE 1 END, 5, {payload}, CASE WHEN n % 50000 = 9 THEN '["rare"]' END,
  {at}, {at}, {at}, {at}, CASE WHEN n >= :waiting_from THEN NULL ELSE {at} END, 'worker',
  CASE WHEN n % 100 = 3 AND n < :waiting_from THEN {group} END,
  CASE WHEN n % 100000 = 11 THEN 'small' ELSE '' END
FROM {numbers}
"""
ATTEMPTS = """
INSERT INTO actorjobs_attempts (run_id, number, outcome, next_state, started_at, ended_at, worker, error)
SELECT {id}, 1, 'failed', 'dead_lettered', {at}, {at}, 'worker', '{{"name":"ValueError","message":"no"}}'
FROM {numbers} WHERE n < :waiting_from AND n % 100 = 3
"""
# SQLite lacks `unhex` before version 3.41, so each byte of the number comes from a table.
_NUMBER_BYTES = " || ".join(
    f"substr(x'{bytes(range(256)).hex()}', (n >> {shift} & 255) + 1, 1)" for shift in (24, 16, 8, 0)
)
DIALECTS = {
    "sqlite": {
        "id": f"CAST(x'01a0' || {_NUMBER_BYTES} || x'700080000000' || {_NUMBER_BYTES} AS BLOB)",
        "payload": f"printf('{PAYLOAD}', n)",
        "group": "printf('%016x', n / 100 % 50)",
        "at": "(CAST(strftime('%s', 'now') AS INTEGER) - 86400) * 1000000 + n * 1000",
        "numbers": "(WITH RECURSIVE s(n) AS (SELECT :low UNION ALL SELECT n + 1 FROM s WHERE n + 1 < :high) "
        "SELECT n FROM s)",
    },
    "postgresql": {
        "id": "CAST('01a0' || lpad(to_hex(n), 8, '0') || '70008000' || lpad(to_hex(n), 12, '0') AS uuid)",
        "group": "lpad(to_hex(n / 100 % 50), 16, '0')",
        "payload": "'" + PAYLOAD.replace("%s", "' || n || '") + "'",
        "at": "now() - interval '1 day' + n * interval '1 millisecond'",
        "numbers": "generate_series(CAST(:low AS integer), CAST(:high AS integer) - 1) AS n",
    },
}


async def fill(engine: AsyncEngine, runs: int, *, namespace: str, waiting: int = 0) -> None:
    """Add runs with `add`, then vacuum so that the database is in a steady state."""
    await add(engine, 0, runs, namespace=namespace, waiting=waiting)
    if engine.url.get_backend_name() == "postgresql":
        await _vacuum(engine)


async def add(engine: AsyncEngine, low: int, high: int, *, namespace: str, waiting: int = 0) -> None:
    """Insert the runs numbered from `low` up to `high`, with their attempts.

    The last `waiting` runs are queued. The others finished one millisecond apart,
    starting a day ago.
    """
    fragments = DIALECTS[engine.url.get_backend_name()]
    parameters: dict[str, object] = {"waiting_from": high - waiting}
    for first in range(low, high, CHUNK):
        bounds = parameters | {"low": first, "high": min(first + CHUNK, high)}
        async with engine.begin() as connection:
            await connection.execute(text(RUNS.format(**fragments)), bounds | {"namespace": namespace})
            await connection.execute(text(ATTEMPTS.format(**fragments)), bounds)


async def _vacuum(engine: AsyncEngine) -> None:
    """Vacuum, analyze and checkpoint now, so that none of them disturbs a measurement.

    A million new rows would otherwise trigger autovacuum during the drain.
    """
    async with engine.connect() as connection:
        await connection.execution_options(isolation_level="AUTOCOMMIT")
        await connection.execute(text("VACUUM (ANALYZE)"))
        with suppress(DBAPIError):  # The role may lack the privilege.
            await connection.execute(text("CHECKPOINT"))
