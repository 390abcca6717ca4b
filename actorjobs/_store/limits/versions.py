"""Decide whose limits apply when active workers define them differently."""

from __future__ import annotations

from collections.abc import Collection

from actorjobs._store.context import StoreContext
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.schema.connections import TextConnection
from actorjobs._store.sql.syntax import statement
from actorjobs._store.sql.worker_rows import parse_worker_metadata


def partition_layout(worker: WorkerMetadata, job: str, queue: str) -> tuple[str, str]:
    """Return the layout of the partitions in which a worker expects the job's runs."""
    return worker.partitions.get(f"job {job}", ""), worker.partitions.get(f"queue {queue}", "")


class LimitVersions:
    """The definitions of limits among the active workers.

    A definition is as old as its oldest active worker. Restarting one of several old
    workers therefore does not restore the old definition, but a rollback does.
    """

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        syntax = context.dialect.syntax
        in_keys = syntax.in_list.format(column="id", name="keys")
        self._select_active = statement(
            syntax,
            """
SELECT id FROM actorjobs_workers WHERE namespace = :ns AND died_at IS NULL AND metadata IS NOT NULL
ORDER BY started_at, id""",
        )
        self._select_metadata = statement(
            syntax, f"SELECT id, metadata FROM actorjobs_workers WHERE namespace = :ns AND {in_keys}"
        )
        self._workers: dict[str, WorkerMetadata] = {}
        """A cache of metadata by worker ID.

        Metadata is large, and the fields used here never change.
        """

    def superseded(
        self, connection: TextConnection, owner: str, queue: str, jobs: Collection[str]
    ) -> dict[str, WorkerMetadata]:
        """Return the jobs whose limits have a newer definition than worker `owner` has.

        Each job maps to the oldest worker that has the newer definition.
        """
        workers = self._read_workers(connection)
        if owner not in workers:
            return {}
        newer: dict[str, WorkerMetadata] = {}
        for job in jobs:
            first_workers: dict[tuple[str, str], WorkerMetadata] = {}
            for worker in workers.values():
                if job in worker.jobs and queue in worker.queues:
                    first_workers.setdefault(partition_layout(worker, job, queue), worker)
            newest = next(reversed(first_workers), None)
            if newest is not None and newest != partition_layout(workers[owner], job, queue):
                newer[job] = first_workers[newest]
        return newer

    def _read_workers(self, connection: TextConnection) -> dict[str, WorkerMetadata]:
        """Return the active workers, oldest first."""
        where = {"ns": self._context.namespace}
        active: list[str] = [worker_id for (worker_id,) in connection.execute(self._select_active, where)]
        known = dict(self._workers)
        new = [worker_id for worker_id in active if worker_id not in known]
        if new:
            values = {**where, "keys": self._context.dialect.syntax.pack(new)}
            for worker_id, text in connection.execute(self._select_metadata, values):
                known[worker_id] = parse_worker_metadata(text) or WorkerMetadata()
        workers = {worker_id: known.get(worker_id) or WorkerMetadata() for worker_id in active}
        self._workers = workers
        return workers
