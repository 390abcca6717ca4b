"""Compute the partition key of a stored run."""

from __future__ import annotations

from typing import TypeAlias

from actorjobs._model.run import Envelope
from actorjobs._store.context import StoreContext
from actorjobs._store.sql.rows import read_json_column
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

StoredRun: TypeAlias = tuple[str, str, str, int, str, int, str]
"""A run's queue, ID, job, version, tenant, priority, and payload."""


def compute_partition_key(context: StoreContext, run: StoredRun) -> str:
    """Return the partition key that this process's limits give a stored run."""
    queue, run_id, job, version, tenant, priority, stored = run
    # Decrypted here rather than on fetch, because most payloads are never read.
    payload = read_json_column({"payload": context.cipher.decrypt(run_id, stored)}, "payload", object, [])
    envelope = Envelope.model_construct(
        id=run_id, job=job, version=version, queue=queue, tenant=tenant or None, priority=priority, payload=payload
    )
    with suppress_instrumentation(suppress=False):  # `upcast` and `by=` are application code.
        return context.partitions.compute_key(envelope, strict=False)
