"""Limits as people see and change them. `claims.py` applies them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import orjson
from sqlalchemy import ColumnElement, Connection, delete, func, insert, or_, select, update

from actorjobs._jobs.options.limits import MAX_PERIOD, Rule
from actorjobs._jobs.partitions import Partitions, limit_name, parse_limit_keys
from actorjobs._store.context import Repository, StoreContext, delete_named, reads, sanitize_text, writes
from actorjobs._store.limits.limiter import Limiter
from actorjobs._store.records import LimitSetting, LimitUsage
from actorjobs._store.schema.columns import from_micros, to_micros
from actorjobs._store.schema.tables import (
    RUNNING_SQL,
    WAITING_SQL,
    as_indexed,
    limit_keys,
    limit_settings,
    runs,
    workers,
)
from actorjobs._store.sql.rows import Row, parse_worker_metadata, read_json_column, sanitize_row
from actorjobs.errors import InvalidOption

KEYS_KEPT = timedelta(seconds=MAX_PERIOD, days=1)


class LimitStore(Repository):
    """`store.limits`."""

    @property
    def partitions(self) -> Partitions:
        """The limits that claims of this process apply."""
        return self._context.partitions

    @partitions.setter
    def partitions(self, partitions: Partitions) -> None:
        self._context.partitions = partitions

    @writes
    def set(
        self,
        connection: Connection,
        key: str,
        change: Callable[[Rule], Rule],
        reason: str | None = None,
        *,
        resume: bool = False,
    ) -> None:
        """Change what is set for a key, or for all keys of that name. A rule that says nothing removes the setting.
        `resume` ends the pause of its breaker, too."""
        mine = limit_settings.c.namespace == self._context.namespace, limit_settings.c.name == key
        before = {one.key: one.rule for one in load_settings(connection, self._context.namespace)}
        rule = change(before.get(key, Rule()))
        if resume:
            _close_breakers(connection, self._context.namespace, key)
        connection.execute(delete(limit_settings).where(*mine))
        if rule != Rule():
            text = orjson.dumps(rule.to_json()).decode()
            values = {"namespace": self._context.namespace, "name": key, "rule": text, "reason": sanitize_text(reason)}
            connection.execute(insert(limit_settings).values(values))

    @reads
    def settings(self, connection: Connection) -> Sequence[LimitSetting]:
        """What operators have set, by key."""
        return load_settings(connection, self._context.namespace)

    async def usage(
        self, keys: Collection[str] | None = None, *, most: int = 100, before: str | None = None
    ) -> Sequence[LimitUsage]:
        """How much of these limits is used, or of all: those for which most runs wait come first. `before` is the id of
        a run: only those that were accepted earlier are counted as waiting."""

        def work(connection: Connection) -> Sequence[LimitUsage]:
            older = () if before is None else (runs.c.id < before,)
            return uses_of(connection, self._context, keys, _by_key(connection, self._context, WAITING_SQL, *older))

        found = await self._context.database.read(work)
        return sorted(found, key=lambda one: (-one.waiting, -one.running, one.key))[:most]

    async def exhausted(self, keys: Collection[str]) -> Sequence[LimitUsage]:
        """Those of these limits that let no run start now. It does not count the runs that wait for them."""
        found = await self._context.database.read(
            lambda connection: uses_of(connection, self._context, keys, Counter())
        )
        return [one for one in found if one.is_full]


def _close_breakers(connection: Connection, namespace: str, key: str) -> None:
    """Forget the failures of a key, or of all keys of that name."""
    its = or_(limit_keys.c.name == key, limit_keys.c.name.startswith(f"{key}=", autoescape=True))
    mine = limit_keys.c.namespace == namespace, limit_keys.c.state.is_not(None), its
    query = select(limit_keys.c.name, limit_keys.c.state).where(*mine).order_by(limit_keys.c.name)
    for name, state in connection.execute(query.with_for_update()).all():
        gate = Limiter.load(Rule(), state)
        gate.attempts, gate.until, gate.probe_started_at = "", None, None
        it = limit_keys.c.namespace == namespace, limit_keys.c.name == name
        connection.execute(update(limit_keys).where(*it).values(state=gate.dump()))


def load_settings(connection: Connection, namespace: str) -> list[LimitSetting]:
    query = select(limit_settings).where(limit_settings.c.namespace == namespace).order_by(limit_settings.c.name)
    return [row_to_setting(row) for row in connection.execute(query).mappings()]


def row_to_setting(row: Row) -> LimitSetting:
    """A damaged setting limits nothing, and its reason says so."""
    row, corruption = sanitize_row(limit_settings, row)
    try:
        rule = Rule.from_json(read_json_column(row, "rule", dict, corruption))
    except InvalidOption as error:
        rule, corruption = Rule(), corruption or [str(error)]
    return LimitSetting(key=row["name"], rule=rule, reason="; ".join(corruption) or row["reason"])


def uses_of(
    connection: Connection, core: StoreContext, keys: Collection[str] | None, waiting: Counter[str]
) -> list[LimitUsage]:
    """How much of these limits is used now. None stands for all that are declared, set or in use. `waiting` has the
    numbers of runs that wait."""
    settings = {one.key: one for one in load_settings(connection, core.namespace)}
    partitions = _known_lanes(connection, core, list(settings.values()))
    running = _by_key(connection, core, RUNNING_SQL)
    if keys is None:
        used = {*waiting, *running}
        keys = used | {*partitions.declared, *settings}.difference(map(limit_name, used))
    rules = {key: partitions.rule(key) or Rule() for key in keys if partitions.rule(key) is not None or key in settings}
    if not rules:
        return []
    mine = limit_keys.c.namespace == core.namespace, limit_keys.c.name.in_(rules)
    states = {row.name: row.state for row in connection.execute(select(limit_keys).where(*mine))}
    now, found = core.now(connection), list[LimitUsage]()
    for key, rule in rules.items():
        gate = Limiter.load(rule, states.get(key))
        gate.running, gate.now = running[key], to_micros(now)
        setting = settings.get(key) or settings.get(limit_name(key))
        found.append(
            LimitUsage(
                key=key,
                rule=rule,
                is_full=gate.available == 0,
                available_at=None if gate.available_at is None else from_micros(gate.available_at),
                running=running[key],
                waiting=waiting[key],
                is_set=setting is not None,
                reason=None if setting is None else setting.reason,
            )
        )
    return found


def purge_keys(connection: Connection, namespace: str, now: datetime) -> None:
    """Delete keys that had no use for so long that their state says nothing. Claims add them again."""
    unused = limit_keys.c.namespace == namespace, limit_keys.c.used_at < now - KEYS_KEPT
    delete_named(connection, limit_keys, *unused)


def _known_lanes(connection: Connection, core: StoreContext, settings: Sequence[LimitSetting]) -> Partitions:
    """The limits as this process and the living workers know them."""
    living = workers.c.namespace == core.namespace, workers.c.died_at.is_(None), workers.c.metadata.is_not(None)
    known = Partitions({}, {})
    known.declared |= core.partitions.declared
    for row in connection.execute(select(workers.c.metadata).where(*living).order_by(workers.c.started_at)):
        metadata = parse_worker_metadata(row.metadata)
        for key, rule in metadata.limits.items() if metadata is not None else ():
            with suppress(InvalidOption):  # of a newer version, or damaged
                known.declared[key] = Rule.from_json(rule)
    known.settings = {one.key: one.rule for one in settings}
    return known


def _by_key(connection: Connection, core: StoreContext, condition: str, *more: ColumnElement[bool]) -> Counter[str]:
    """The numbers of such runs by the keys of their limits, and by the names of keys with values."""
    mine = runs.c.namespace == core.namespace, as_indexed(condition), runs.c.partition_key != "", *more
    found = Counter[str]()
    for partition_key, count in connection.execute(
        select(runs.c.partition_key, func.count()).where(*mine).group_by(runs.c.partition_key)
    ):
        for key in parse_limit_keys(partition_key):
            found[key] += count
            if "=" in key:
                found[limit_name(key)] += count
    return found
