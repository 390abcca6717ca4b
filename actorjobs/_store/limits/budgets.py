"""Decide which runs a claim can afford under rate limits with costs.

Runs with different costs share a partition, so the cost of each candidate is read from
its row. A run that has to wait holds back the later runs of its key, or cheap runs would
take every unit as it becomes free.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from sqlalchemy import ColumnElement, Connection, func

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._model.claims import Claim
from actorjobs._store.limits.limiter import Limiter
from actorjobs._store.schema.tables import WAITING_SQL, as_indexed, runs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.limits import CostRow


class Budgets:
    """The units that the weighted keys of one claim have left."""

    def __init__(self, limiters: Mapping[str, Limiter], partition_keys: Iterable[str]) -> None:
        self._limiters: dict[str, Limiter] = {}
        for partition_key in partition_keys:
            for key, _ in PartitionKey.parse(partition_key).weighted:
                if key in limiters and limiters[key].rule.rate:
                    self._limiters[key] = limiters[key]
        self.remaining = {key: limiter.budget for key, limiter in self._limiters.items()}
        self.rows: dict[str, CostRow] = {}
        """The candidates in weighted partitions, by run ID."""
        self.waiting: list[CostRow] = []
        """The first run of each weighted partition that could not be afforded."""
        self.holders: dict[str, str] = {}
        """The partition of the run that holds back each key."""
        self.holder_ids: set[str] = set()
        """The IDs of the runs that hold back a key."""
        self.shortfalls: dict[str, int] = {}
        """The lowest cost that each key could not afford."""
        self._spent: dict[str, dict[str, int]] = {}
        """The units by key of each run that may start."""
        self._stopped: set[str] = set()
        """The partitions in which a run has to wait."""

    def spend(self, run_id: str, partition_key: str) -> bool:
        """Spend a run's costs on all of its keys, or return `False`. Call this in the order of starts."""
        parsed = PartitionKey.parse(partition_key)
        keys = [key for key in parsed.limit_keys if key in self.remaining]
        if partition_key in self._stopped or any(key in self.holders for key in keys):
            return False
        row = self.rows.get(run_id)
        if parsed.weighted and (row is None or row.partition_key != partition_key):
            return False  # Another transaction has locked or moved the run.
        declared = {} if row is None else parsed.read_costs(row.costs)
        costs = {key: self._limiters[key].cap(declared.get(key, 1)) for key in keys}
        short = [key for key in keys if costs[key] > self.remaining[key]]
        if not short:
            for key in keys:
                self.remaining[key] -= costs[key]
            self._spent[run_id] = costs
            return True
        self._stopped.add(partition_key)
        if row is not None:
            self.waiting.append(row)
        for key in short:
            self.shortfalls[key] = min(costs[key], self.shortfalls.get(key, costs[key]))
        if len(short) == 1:  # Otherwise, one customer's empty budget could stall a budget that all of them share.
            self.holders[short[0]] = partition_key
            self.holder_ids.add(run_id)
        return False

    def sum_costs(self, claims: Iterable[Claim]) -> Mapping[tuple[str, str], int]:
        """Return the units that the runs of weighted partitions have spent, by partition key and limit key."""
        units: Counter[tuple[str, str]] = Counter()
        for claim in claims:
            if claim.run_id in self.rows:
                for key, cost in self._spent[claim.run_id].items():
                    units[claim.partition_key, key] += cost
        return units


@dataclass(slots=True)
class Demand:
    """The due runs of a weighted key."""

    next_cost: int
    """The cost of the first run."""
    units: int = 0
    """The cost of all runs."""
    affordable: int = 0
    """The number of runs that the budget has room for."""


@dataclass(frozen=True)
class _CostGroup(TypedRow):
    """The waiting runs that have the same partition and costs."""

    partition_key: str
    costs: str | None
    run_count: int


_COST_GROUPS = (
    _CostGroup.select(runs, run_count=func.count())
    .group_by(runs.c.partition_key, runs.c.costs)
    .order_by(func.max(runs.c.priority).desc(), func.min(runs.c.available_at), func.min(runs.c.insert_seq))
)


def measure_demand(
    connection: Connection, namespace: str, limiters: Mapping[str, Limiter], *conditions: ColumnElement[bool]
) -> dict[str, Demand]:
    """Measure the due runs of those keys that are weighted, and set the `next_cost` of their limiters."""
    weighted = {key: limiter for key, limiter in limiters.items() if limiter.rule.is_weighted}
    if not weighted:
        return {}
    query = _COST_GROUPS.where(
        runs.c.namespace == namespace, as_indexed(WAITING_SQL), runs.c.partition_key != "", *conditions
    )
    budgets = {key: limiter.budget for key, limiter in weighted.items()}
    demands: dict[str, Demand] = {}
    for group in _CostGroup.read_all(connection.execute(query).mappings()):
        parsed = PartitionKey.parse(group.partition_key)
        costs = parsed.read_costs(group.costs)
        for key in weighted.keys() & parsed.limit_keys:
            cost = weighted[key].cap(costs.get(key, 1))
            demand = demands.setdefault(key, Demand(cost))
            room = budgets[key] - demand.units
            if room >= 0:
                demand.affordable += min(group.run_count, room // cost) if cost else group.run_count
            demand.units += group.run_count * cost
    for key, demand in demands.items():
        weighted[key].next_cost = demand.next_cost
    return demands
