"""Correct the partition keys that older code computed, if an upcast changes their values."""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import Any, TypeAlias

from sqlalchemy import Connection, select

from actorjobs._jobs.partitions import MAX_CACHE_SIZE, parse_limit_keys
from actorjobs._model.claims import Claim
from actorjobs._model.run import Envelope
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.statements import SET_PARTITION_KEY_SQL
from actorjobs._store.schema.bulk import lock_rows
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import RUNNING_SQL, WAITING_SQL, as_indexed, runs
from actorjobs._store.sql.dialect import NewKeys
from actorjobs._store.sql.rows import read_json_column
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

_COLUMNS = ("queue", "id", "job", "version", "tenant", "priority", "payload")


StoredRun: TypeAlias = tuple[str, str, str, int, str, int, str]
"""The values of `_COLUMNS`, which are all that a run's limits depend on."""


def compute_partition_key(context: StoreContext, run: StoredRun, *, keep_overrides: bool = True) -> str:
    """Return the partition key that this process's limits give a stored run."""
    queue, run_id, job, version, tenant, priority, stored = run
    # Decrypted here rather than on fetch, because most payloads are never read.
    payload = read_json_column({"payload": context.cipher.decrypt(run_id, stored)}, "payload", object, [])
    envelope = Envelope.model_construct(
        id=run_id, job=job, version=version, queue=queue, tenant=tenant or None, priority=priority, payload=payload
    )
    with suppress_instrumentation(suppress=False):  # `upcast` and `by=` are application code.
        return context.partitions.compute_key(envelope, strict=False, keep_overrides=keep_overrides)


class UpcastKeys:
    """The checks of the runs whose payloads are older than this process's jobs."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._has_updated_running = False
        self._reported: set[str] = set()
        """The runs found outdated before. A `by=` function may never return the same value."""

    async def update_running(self) -> None:
        """Make the runs that older workers are performing count toward their new keys."""
        if not self._has_updated_running:
            if any(job.upcast for job in self._context.jobs.definitions.values()):
                await self._context.database.write(self._update_running)
            self._has_updated_running = True

    def _update_running(self, connection: Connection) -> None:
        is_limited = runs.c.namespace == self._context.namespace, as_indexed(RUNNING_SQL), runs.c.partition_key != ""
        keys = {
            row.id: NewKeys(partition_key=compute_partition_key(self._context, tuple[Any, ...](row)))
            for row in connection.execute(select(*runs.c[_COLUMNS]).where(*is_limited))
            if self._context.partitions.needs_upcast(row.job, row.queue, row.version)
        }
        if keys:
            lock_rows(connection, select(runs.c.id), keys)
            is_counted = f"{RUNNING_SQL} AND partition_key <> ''"
            self._context.dialect.set_keys(connection, SET_PARTITION_KEY_SQL, keys, is_counted)

    def find_escaping(self, connection: Connection, keys: Set[str]) -> set[str]:
        """Return the IDs of the waiting runs that have one of these limit keys, if their upcast changes it."""
        is_limited = runs.c.namespace == self._context.namespace, as_indexed(WAITING_SQL), runs.c.partition_key != ""
        partitions = connection.scalars(select(runs.c.partition_key).where(*is_limited).distinct()).all()
        held = {partition: shared for partition in partitions if (shared := keys & set(parse_limit_keys(partition)))}
        query = select(runs.c.partition_key, *runs.c[_COLUMNS]).where(*is_limited, among(runs.c.partition_key, held))
        escaping: set[str] = set()
        for row in connection.execute(query):
            if self._context.partitions.needs_upcast(row.job, row.queue, row.version):
                new_key = compute_partition_key(self._context, tuple[Any, ...](row)[1:], keep_overrides=False)
                if held[row.partition_key] - set(parse_limit_keys(new_key)):
                    escaping.add(row.id)
        return escaping

    def find_outdated(self, claims: Sequence[Claim]) -> list[Claim]:
        """Return the claims that were taken from the wrong partition."""
        if len(self._reported) > MAX_CACHE_SIZE:
            self._reported.clear()
        outdated = [claim for claim in claims if self._is_outdated(claim)]
        self._reported.update(claim.run_id for claim in outdated)
        return outdated

    def _is_outdated(self, claim: Claim) -> bool:
        if not self._context.partitions.needs_upcast(claim.job, claim.queue, claim.version):
            return False
        run = claim.queue, claim.run_id, claim.job, claim.version, claim.tenant or "", claim.priority, claim.payload
        return claim.run_id not in self._reported and claim.partition_key != compute_partition_key(self._context, run)
