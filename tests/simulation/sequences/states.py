"""Save, compare, and restore the state of a world."""

from __future__ import annotations

import json
import pickle
import re
import uuid
from dataclasses import dataclass
from typing import Any

from actorjobs._model.run import BLOCKED_UNTIL
from actorjobs._store.schema.columns import to_micros
from tests.simulation.sequences.jobs import get_tick_item
from tests.simulation.sequences.world import World

FINISHED = ("succeeded", "dead_lettered", "canceled", "expired")
RUN_ID = re.compile(r"[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")

COMPARED_COLUMNS = {
    "actorjobs_runs": """
        id, state, queue, version, iif(job = 'import', payload, json_remove(payload, '$.note')), attempt > 0,
        parent, batch, replay_of, replayed_as, work_key, idempotency_key IS NULL, unique_digest, latest_key,
        order_key || order_rank, checkpoint, generation, expires_at IS NULL,
        abandoned_on, canceled_with, cancel_requested_at IS NULL, cancel_forced_at IS NULL,
        is_overtaken, is_out_of_order, is_shared
    """,
    "actorjobs_steps": "run_id, name, kind, state, role, other_run",
    "actorjobs_waits": "run_id, name, state, awaited_id",
    "actorjobs_messages": "recipient_id, name, state",
    "actorjobs_dependencies": "dependent_id, depends_on_id",
    "actorjobs_batches": """
        name, state, deleted_done, deleted_failed, has_lost_run, ended_at IS NULL, canceled_at IS NULL
    """,
    "actorjobs_schedules": "last_run",
    "simulated_rows": "number",
}
"""The columns that distinguish two states. Times, counters, and histories don't."""

POSITIONS = "SELECT id FROM actorjobs_runs WHERE order_at IS NOT NULL ORDER BY order_at, order_inserted_at, insert_seq"


@dataclass(frozen=True)
class Run:
    """A run as an operator sees it in a list."""

    id: str
    label: str
    item: str
    job: str
    state: str
    parent: str | None
    payload: dict[str, Any]
    is_superseded: bool
    has_due_time: bool
    is_delayed: bool

    @property
    def is_finished(self) -> bool:
        return self.state in FINISHED


def _select(world: World, query: str) -> list[list[Any]]:
    """Return the rows of a query, with IDs as text."""
    rows = world.database.query(query)
    return [[str(uuid.UUID(bytes=value)) if isinstance(value, bytes) else value for value in row] for row in rows]


def _label(world: World, run_id: str, item: str) -> str:
    """Return `a` for an item's first run, `a'` for its second, and so on."""
    labels = world.facts.labels
    if run_id not in labels:
        earlier = [label for label in labels.values() if label.rstrip("'") == item]
        labels[run_id] = item + "'" * len(earlier)
    return labels[run_id]


def read_runs(world: World) -> list[Run]:
    """Read the runs with SQL, which is much faster than the admin API."""
    columns = "id, job, state, parent, payload, meta, replayed_as IS NOT NULL, available_at"
    rows = _select(world, f"SELECT {columns} FROM actorjobs_runs ORDER BY id")
    runs = []
    for run_id, job, state, parent, text, meta, is_superseded, due in rows:
        payload = json.loads(text)
        item = get_tick_item(json.loads(meta)) if job == "tick" else payload.get("item", job)
        label = _label(world, run_id, item)
        has_due_time = state not in FINISHED and due < to_micros(BLOCKED_UNTIL)
        is_delayed = has_due_time and due > to_micros(world.facts.now)
        if job != "catch":
            runs.append(Run(run_id, label, item, job, state, parent, payload, is_superseded, has_due_time, is_delayed))
    return runs


def find_run(world: World, item: str) -> Run | None:
    """Return the latest run of an item, unless it was deleted."""
    return next((run for run in read_runs(world) if run.item == item and not run.is_superseded), None)


class State:
    """A snapshot of a world. Snapshots with the same `key` are equivalent."""

    def __init__(self, world: World) -> None:
        self.runs = read_runs(world)
        self.violations = frozenset(world.facts.violations)
        self.effects = repr([sorted(world.facts.charges.items()), world.facts.price])
        self.key = self._build_key(world)
        self._facts = pickle.dumps(world.facts)
        self._tables = world.database.dump()

    def _build_key(self, world: World) -> str:
        facts = world.facts
        rows = []
        for table, columns in COMPARED_COLUMNS.items():
            for row in _select(world, f"SELECT {columns} FROM {table}"):
                rows.append(RUN_ID.sub(lambda match: facts.labels.get(match[0], match[0]), repr(row)))
        delayed = [run.label for run in self.runs if run.is_delayed]
        positions = [facts.labels[run_id] for [run_id] in _select(world, POSITIONS)]
        effects = [self.effects, sorted(facts.events), sorted(facts.violations)]
        intent = [sorted(facts.canceled.items()), sorted(facts.withdrawn), facts.has_deleted, facts.has_forced]
        return repr([sorted(rows), sorted(delayed), positions, effects, intent, sorted(facts.deleted)])

    def restore(self, world: World) -> None:
        world.facts = pickle.loads(self._facts)
        world.database.load(self._tables)
