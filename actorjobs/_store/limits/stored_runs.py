"""Compute the placement of a stored run."""

from __future__ import annotations

from typing import TypeAlias

from actorjobs._jobs.partition_key import Placement
from actorjobs._model.run import Envelope
from actorjobs._store.context import StoreContext
from actorjobs._store.sql.corruption import read_json_column
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

StoredRun: TypeAlias = tuple[str, str, str, int, str, int, str, str | None]
"""A run's queue, ID, job, version, tenant, priority, payload, and constructor arguments."""


def compute_placement(context: StoreContext, run: StoredRun) -> Placement:
    """Return the partition key and the costs that this process's limits give a stored run."""
    queue, run_id, job, version, tenant, priority, payload, constructor_args = run
    # Decrypted here rather than on fetch, because most payloads are never read.
    row = context.cipher.decrypt_row({"id": run_id, "payload": payload, "constructor_args": constructor_args})
    envelope = Envelope.model_construct(
        id=run_id,
        job=job,
        version=version,
        queue=queue,
        tenant=tenant or None,
        priority=priority,
        payload=read_json_column(row, "payload", object, []),
        constructor_args=read_json_column(row, "constructor_args", dict, []) or {},
    )
    with suppress_instrumentation(suppress=False):  # `upcast` and `by=` are application code.
        return context.partitions.place(envelope, strict=False)
