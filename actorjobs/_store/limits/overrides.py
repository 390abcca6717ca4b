"""Limits as people see and change them. `claims.py` applies them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

import orjson
from sqlalchemy import ColumnElement, Connection, delete, func, insert, or_, select, update

from actorjobs._jobs.options.limits import LONGEST_PERIOD, Rule
from actorjobs._jobs.partitions import Lanes, keys_in, name_of
from actorjobs._store.context import Duty, StoreCore, clean, delete_named, reads, writes
from actorjobs._store.limits.limiter import Gate
from actorjobs._store.records import LimitSetting, LimitUse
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
from actorjobs._store.sql.rows import Row, json_in, readable, serves_of
from actorjobs.errors import InvalidOption

KEYS_KEPT = timedelta(seconds=LONGEST_PERIOD, days=1)


class LimitStore(Duty):
    """`store.limits`."""

    @property
    def lanes(self) -> Lanes:
        """The limits that claims of this process apply."""
        return self._core.lanes

    @lanes.setter
    def lanes(self, lanes: Lanes) -> None:
        self._core.lanes = lanes

    @writes
    def set(
        self,
        connection: Connection,
        key: str,
        change: Callable[[Rule], Rule],
        reason: str | None = None,
        *,
        ends_pause: bool = False,
    ) -> None:
        """Change what is set for a key, or for all keys of that name. A rule that says nothing removes the setting.
        `ends_pause` ends the pause of its breaker, too."""
        mine = limit_settings.c.namespace == self._core.namespace, limit_settings.c.name == key
        before = {one.key: one.rule for one in settings_of(connection, self._core.namespace)}
        rule = change(before.get(key, Rule()))
        if ends_pause:
            _close_breakers(connection, self._core.namespace, key)
        connection.execute(delete(limit_settings).where(*mine))
        if rule != Rule():
            text = orjson.dumps(rule.to_json()).decode()
            values = {"namespace": self._core.namespace, "name": key, "rule": text, "reason": clean(reason)}
            connection.execute(insert(limit_settings).values(values))

    @reads
    def settings(self, connection: Connection) -> Sequence[LimitSetting]:
        """What operators have set, by key."""
        return settings_of(connection, self._core.namespace)

    async def use(
        self, keys: Collection[str] | None = None, *, most: int = 100, before: str | None = None
    ) -> Sequence[LimitUse]:
        """How much of these limits is used, or of all: those for which most runs wait come first. `before` is the id of
        a run: only those that were accepted earlier are counted as waiting."""

        def work(connection: Connection) -> Sequence[LimitUse]:
            older = () if before is None else (runs.c.id < before,)
            return uses_of(connection, self._core, keys, _by_key(connection, self._core, WAITING_SQL, *older))

        found = await self._core.database.read(work)
        return sorted(found, key=lambda one: (-one.waiting, -one.running, one.key))[:most]

    async def full(self, keys: Collection[str]) -> Sequence[LimitUse]:
        """Those of these limits that let no run start now. It does not count the runs that wait for them."""
        found = await self._core.database.read(lambda connection: uses_of(connection, self._core, keys, Counter()))
        return [one for one in found if one.is_full]


def _close_breakers(connection: Connection, namespace: str, key: str) -> None:
    """Forget the failures of a key, or of all keys of that name."""
    its = or_(limit_keys.c.name == key, limit_keys.c.name.startswith(f"{key}=", autoescape=True))
    mine = limit_keys.c.namespace == namespace, limit_keys.c.state.is_not(None), its
    query = select(limit_keys.c.name, limit_keys.c.state).where(*mine).order_by(limit_keys.c.name)
    for name, state in connection.execute(query.with_for_update()).all():
        gate = Gate.load(Rule(), state)
        gate.attempts, gate.until, gate.trial = "", None, None
        it = limit_keys.c.namespace == namespace, limit_keys.c.name == name
        connection.execute(update(limit_keys).where(*it).values(state=gate.dump()))


def settings_of(connection: Connection, namespace: str) -> list[LimitSetting]:
    query = select(limit_settings).where(limit_settings.c.namespace == namespace).order_by(limit_settings.c.name)
    return [setting_of(row) for row in connection.execute(query).mappings()]


def setting_of(row: Row) -> LimitSetting:
    """A damaged setting limits nothing, and its reason says so."""
    row, damage = readable(limit_settings, row)
    try:
        rule = Rule.from_json(json_in(row, "rule", dict, damage))
    except InvalidOption as error:
        rule, damage = Rule(), damage or [str(error)]
    return LimitSetting(key=row["name"], rule=rule, reason="; ".join(damage) or row["reason"])


def uses_of(
    connection: Connection, core: StoreCore, keys: Collection[str] | None, waiting: Counter[str]
) -> list[LimitUse]:
    """How much of these limits is used now. None stands for all that are declared, set or in use. `waiting` has the
    numbers of runs that wait."""
    settings = {one.key: one for one in settings_of(connection, core.namespace)}
    lanes = _known_lanes(connection, core, list(settings.values()))
    running = _by_key(connection, core, RUNNING_SQL)
    if keys is None:
        used = {*waiting, *running}
        keys = used | {*lanes.declared, *settings}.difference(map(name_of, used))
    rules = {key: lanes.rule(key) or Rule() for key in keys if lanes.rule(key) is not None or key in settings}
    if not rules:
        return []
    mine = limit_keys.c.namespace == core.namespace, limit_keys.c.name.in_(rules)
    states = {row.name: row.state for row in connection.execute(select(limit_keys).where(*mine))}
    now, found = core.now(connection), list[LimitUse]()
    for key, rule in rules.items():
        gate = Gate.load(rule, states.get(key))
        gate.running, gate.now = running[key], to_micros(now)
        setting = settings.get(key) or settings.get(name_of(key))
        found.append(
            LimitUse(
                key=key,
                rule=rule,
                is_full=gate.room == 0,
                opens_at=None if gate.opens_at is None else from_micros(gate.opens_at),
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


def _known_lanes(connection: Connection, core: StoreCore, settings: Sequence[LimitSetting]) -> Lanes:
    """The limits as this process and the living workers know them."""
    living = workers.c.namespace == core.namespace, workers.c.died_at.is_(None), workers.c.serves.is_not(None)
    known = Lanes({}, {})
    known.declared |= core.lanes.declared
    for row in connection.execute(select(workers.c.serves).where(*living).order_by(workers.c.started_at)):
        serves = serves_of(row.serves)
        for key, rule in serves.limits.items() if serves is not None else ():
            with suppress(InvalidOption):  # of a newer version, or damaged
                known.declared[key] = Rule.from_json(rule)
    known.settings = {one.key: one.rule for one in settings}
    return known


def _by_key(connection: Connection, core: StoreCore, condition: str, *more: ColumnElement[bool]) -> Counter[str]:
    """The numbers of such runs by the keys of their limits, and by the names of keys with values."""
    mine = runs.c.namespace == core.namespace, as_indexed(condition), runs.c.lane != "", *more
    found = Counter[str]()
    for lane, count in connection.execute(select(runs.c.lane, func.count()).where(*mine).group_by(runs.c.lane)):
        for key in keys_in(lane):
            found[key] += count
            if "=" in key:
                found[name_of(key)] += count
    return found
