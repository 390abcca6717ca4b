"""Compute the partition of a stored run, and move runs between partitions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from actorjobs._jobs.limits.partition_key import PartitionKey, Placement, has_order_value
from actorjobs._model.run import Envelope
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.connections import TextConnection
from actorjobs._store.schema.tables import OrderRank
from actorjobs._store.sql.corruption import read_json_column
from actorjobs._store.sql.dialect import Dialect, NewKeys
from actorjobs._store.sql.limits import StoredRun
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

# The rank comes first, because on MySQL each assignment sees the earlier ones.
SET_ORDER_KEY_SQL: Final = f"""order_rank = CASE WHEN order_key = {{order_key}} THEN order_rank
  WHEN state = 'running' THEN {OrderRank.STARTED}
  WHEN order_rank >= {OrderRank.PINNED} THEN order_rank
  WHEN order_key IS NULL AND attempt > 0 AND first_inserted_at IS NULL THEN {OrderRank.ATTEMPTED}
  WHEN order_key IS NOT NULL AND order_rank < {OrderRank.WAITING} THEN {OrderRank.ATTEMPTED}
  ELSE {OrderRank.WAITING} END, order_key = {{order_key}}"""
"""The assignments that add a run to the order of a key, unless it has that key."""
_SET_PARTITION_KEY_SQL: Final = "partition_key = {partition_key}"


def compute_placement(context: StoreContext, queue: str, run: StoredRun) -> Placement:
    """Return the partition key and the costs that this process's limits give a stored run."""
    # Decrypted here rather than on fetch, because most payloads are never read.
    row = context.cipher.decrypt_row({"id": run.id, "payload": run.payload, "constructor_args": run.constructor_args})
    envelope = Envelope.model_construct(
        id=run.id,
        job=run.job,
        version=run.version,
        queue=queue,
        tenant=run.tenant or None,
        priority=run.priority,
        payload=read_json_column(row, "payload", object, []),
        constructor_args=read_json_column(row, "constructor_args", dict, []) or {},
    )
    with suppress_instrumentation(suppress=False):  # `upcast` and `by=` are application code.
        return context.partitions.place(envelope, strict=False)


def set_partition_keys(dialect: Dialect, connection: TextConnection, partition_keys: Mapping[str, str]) -> None:
    """Move locked runs into partitions, given by run ID."""
    unordered: dict[str, NewKeys] = {}
    ordered: dict[str, NewKeys] = {}
    without_value: dict[str, NewKeys] = {}
    for run_id, partition_key in partition_keys.items():
        order_key = PartitionKey.parse(partition_key).order_key
        if order_key is not None and has_order_value(order_key):
            ordered[run_id] = NewKeys(partition_key=partition_key, order_key=order_key)
            continue
        unordered[run_id] = NewKeys(partition_key=partition_key)
        if order_key is not None:
            without_value[run_id] = NewKeys(order_key=order_key)
    if ordered:
        dialect.set_keys(connection, f"{_SET_PARTITION_KEY_SQL}, {SET_ORDER_KEY_SQL}", ordered)
    if unordered:
        dialect.set_keys(connection, _SET_PARTITION_KEY_SQL, unordered)
    if without_value:  # A worker that cannot read the payload must not take a run out of its order.
        dialect.set_keys(connection, SET_ORDER_KEY_SQL, without_value, "order_key IS NULL")


def set_costs(dialect: Dialect, connection: TextConnection, costs: Mapping[str, str]) -> None:
    """Update the `costs` column of locked runs, given by run ID."""
    if costs:
        values = {run_id: NewKeys(costs=text) for run_id, text in costs.items()}
        dialect.set_keys(connection, "costs = {costs}", values)
