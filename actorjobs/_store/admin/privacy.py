"""Where the data of one person is, and how it is removed from all but runs, which are deleted as usual.

No index helps here, and texts may be encrypted. So all rows are read, page by page, and compared in Python.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, TypeAlias

import orjson
from sqlalchemy import Column, ColumnElement, Connection, Table, delete, select, update

from actorjobs._codec.encryption import check_decrypted
from actorjobs._store.admin.data_subject import DataSubject, try_parse_json
from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import (
    attempts,
    audit_log,
    batches,
    events,
    limit_keys,
    limit_settings,
    operations,
    queues,
    runs,
    schedules,
    steps,
)
from actorjobs._store.sql.cipher import ENCRYPTABLE
from actorjobs._store.sql.rows import Row
from actorjobs._store.workflows.batches import callback_jobs
from actorjobs.errors import ActorJobsError

PAGE = 200
ERASED: Final = "[erased]"

Kind: TypeAlias = Literal["run", "batch", "schedule", "limit key", "limit setting", "queue", "operation", "audit entry"]
Texts: TypeAlias = Sequence[tuple[str, str]]
"""The texts of a row, each after the name of its column, or after `attempts.error` and the like."""

_CALLS = ("then_calls", "catch_calls", "finally_calls")
_OF_RUNS = (
    *("payload", "constructor_args", "result", "checkpoint", "progress", "tags", "meta", "reason", "script"),
    *("tenant", "partition_key", "idempotency_key", "deduplication_key", "uniqueness_config", "baggage", "tracestate"),
)
SEARCHED: Final[Mapping[Kind, tuple[Column[Any], Sequence[str]]]] = {
    "run": (runs.c.id, _OF_RUNS),
    "batch": (batches.c.id, ("name", "key", "tenant", *_CALLS)),
    "schedule": (schedules.c.name, ("name", "envelope", "reason", "last_error")),
    "limit key": (limit_keys.c.name, ("name",)),
    "limit setting": (limit_settings.c.name, ("name", "reason")),
    "queue": (queues.c.name, ("reason",)),
    "operation": (operations.c.id, ("target", "scope", "failed", "error")),
    "audit entry": (audit_log.c.id, ("target", "reason", "tenant")),
}
"""For each kind the column that tells its rows apart, and those that can have a person's data."""
WITH_RUNS: Final[Mapping[Table, Sequence[str]]] = {
    attempts: ("error",),
    steps: ("name", "result", "error", "key"),
    events: ("detail",),
}
"""The same for what belongs to a run."""

_KEYS = {"idempotency_key", "deduplication_key", "tags", "name", "key", "steps.name", "steps.key"}
_SOURCES = ("replay_of", "input_from", "parent")


@dataclass(frozen=True, slots=True, kw_only=True)
class DataLocation:
    """Something that has data of the person. `id` is the id of a run, a batch, an operation (a change of many runs in
    the dashboard) or an act (an entry in the audit trail), and the name of anything else.

    `found_in` has columns, such as `payload`, `idempotency_key` or `attempts.error`. `replay_of`, `input_from` and
    `parent` say that it comes from the person's run `source`: as its replay, its next step in a chain, or its child.
    `job` and `state` are those of a run."""

    kind: Kind
    id: str
    found_in: tuple[str, ...]
    source: str | None = None
    job: str | None = None
    state: str | None = None


@dataclass(kw_only=True)
class Search:
    """A search for a person, and what it has found so far."""

    person: DataSubject
    tenant: str | None
    locations: dict[tuple[Kind, str], DataLocation] = field(default_factory=dict[tuple[Kind, str], DataLocation])
    similar: dict[tuple[Kind, str], DataLocation] = field(default_factory=dict[tuple[Kind, str], DataLocation])
    """What has a value only as a part of a longer word."""
    own: set[str] = field(default_factory=set[str])
    """The runs that are about nobody else. What comes from them is the person's, too."""
    early: dict[str, str] = field(default_factory=dict[str, str])
    """For runs that were not read yet, the first run that comes from them. Ids are in the order of time, but the clocks
    of hosts differ."""

    def columns_in(self, texts: Texts) -> list[str]:
        """The columns that name the person."""
        near = [(name, text) for name, text in texts if self.person.may_be_in(text)]
        found = [name for name, text in near if self.person.is_in(text)]
        # The key welcome-ada@example.com is Ada's, unless the rest shows that it is about welcome-ada@example.com.
        if found or all(name in _KEYS for name, _ in near):
            found += [name for name, text in near if name in _KEYS and self.person.is_in(text, is_key=True)]
        return [*dict.fromkeys(found)]

    def look_at(self, kind: Kind, row: Row, texts: Texts) -> None:
        key, found = str(row[SEARCHED[kind][0].name]), self.columns_in(texts)
        about: dict[str, Any] = {}
        if kind == "run":
            link = self._follow(row, dict(texts).get("payload"), is_named="payload" in found)
            about = {"job": row["job"], "state": row["state"], "source": link and row[link]}
            found += [link] if link else []
        elif kind == "batch":
            calls = [name for name, text in texts if name in _CALLS and self.others_calls(text) is not None]
            found = [*dict.fromkeys(found + calls)]
        if found:
            self.locations[kind, key] = DataLocation(kind=kind, id=key, found_in=tuple(found), **about)
            self.similar.pop((kind, key), None)
        elif near := [name for name, text in texts if self.person.may_be_in(text, only_distinct=True)]:
            self.similar[kind, key] = DataLocation(kind=kind, id=key, found_in=tuple(dict.fromkeys(near)), **about)

    def _follow(self, row: Row, payload: str | None, *, is_named: bool) -> str | None:
        """Note whether a run is the person's own. Returns the column that leads to an own run that it comes from."""
        for name in _SOURCES:
            if row[name] is not None and row[name] > row["id"]:
                self.early.setdefault(row[name], row["id"])
        link = next((name for name in _SOURCES if row[name] in self.own), None)
        owns = self.person.owns(try_parse_json(payload)) if link or is_named else None
        if owns is False and link != "replay_of":  # a replay may have the corrected address
            link = None
        if owns or link:
            self.own.add(row["id"])
        return link

    def others_calls(self, text: str) -> list[Any] | None:
        """The callbacks of a batch without those of the person. None if it has none of the person."""
        try:
            envelopes = [{**one} for one in try_parse_json(text)]
        except TypeError:  # damaged
            return [] if self.person.is_in(text) else None
        others = [one for one in envelopes if not self._is_own_call(one)]
        return others if len(others) < len(envelopes) else None

    def _is_own_call(self, envelope: Mapping[str, Any]) -> bool:
        is_child = str(envelope.get("parent")) in self.own and self.person.owns(envelope.get("payload")) is not False
        return is_child or self.person.is_in(orjson.dumps(envelope).decode())


class PrivacyStore(Repository):
    """`store.privacy`."""

    async def search(self, search: Search) -> None:
        """Look at everything in the namespace, or at what belongs to the tenant of the search."""
        for kind in SEARCHED:
            await self._scan(search, kind, None)
            while late := [search.early[run_id] for run_id in search.own & search.early.keys()]:
                known = len(search.own)
                await self._scan(search, "run", runs.c.id >= min(late))
                if len(search.own) == known:
                    break
            search.early.clear()

    async def _scan(self, search: Search, kind: Kind, start: ColumnElement[bool] | None) -> None:
        key = SEARCHED[kind][0]
        while page := await self._page(kind, start):
            for row, texts in page:
                if search.tenant is None or search.tenant == _tenant_of(row, texts):
                    search.look_at(kind, row, texts)
            start = key > page[-1][0][key.name]

    @reads
    def _page(self, connection: Connection, kind: Kind, start: ColumnElement[bool] | None) -> list[tuple[Row, Texts]]:
        return self._read(connection, kind, *(() if start is None else (start,)))

    def _read(
        self, connection: Connection, kind: Kind, *conditions: ColumnElement[bool], lock: bool = False
    ) -> list[tuple[Row, Texts]]:
        """The first rows that meet these conditions, each with its texts."""
        key, names = SEARCHED[kind]
        table = key.table
        more = ("job", "state", *_SOURCES) if kind == "run" else ()
        columns = [table.c[name] for name in dict.fromkeys((key.name, *names, *more))]
        query = (
            select(*columns).where(table.c.namespace == self._context.namespace, *conditions).order_by(key).limit(PAGE)
        )
        rows = self._context.fetch_all(connection, query.with_for_update() if lock else query)
        theirs = defaultdict[str, list[tuple[str, str]]](list)
        for other, its in WITH_RUNS.items() if kind == "run" and rows else ():
            query = select(other.c.run_id, *other.c[*its]).where(among(other.c.run_id, [row["id"] for row in rows]))
            for row in self._context.fetch_all(connection, query):
                theirs[row["run_id"]] += self._texts(row, its, f"{other.name.removeprefix('actorjobs_')}.")
        return [(row, [*self._texts(row, names), *theirs[row[key.name]]]) for row in rows]

    def _texts(self, row: Row, names: Sequence[str], prefix: str = "") -> Iterator[tuple[str, str]]:
        """The texts in these columns. All that is searched is read here."""
        for name in names:
            if row[name]:
                text = str(row[name])
                if name in ENCRYPTABLE:
                    check_decrypted(text)  # else the answer would be that nothing is stored
                yield prefix + name, _without_operator(text) if name == "detail" else text

    @reads
    def texts(self, connection: Connection, place: DataLocation) -> Texts:
        """The texts of a place. Empty if it is gone."""
        return [one for _, texts in self._read(connection, place.kind, _is_at(place)) for one in texts]

    @writes
    def erase(self, connection: Connection, search: Search, places: Sequence[DataLocation]) -> None:
        """Remove the person from these batches, schedules, limits, queues and operations."""
        for place in places:
            table = SEARCHED[place.kind][0].table
            it = table.c.namespace == self._context.namespace, _is_at(place)
            for _, texts in self._read(connection, place.kind, _is_at(place), lock=True):
                found = search.columns_in(texts)
                if place.kind == "operation" or (place.kind != "batch" and {"name", "envelope"}.intersection(found)):
                    connection.execute(delete(table).where(*it))
                    continue
                # Tenant, name and key of a batch are unique together.
                instead = f"{ERASED} {place.id}" if place.kind == "batch" else ERASED
                values = {name: instead for name in found if name not in _CALLS}
                for name, text in texts:
                    if name in _CALLS and (others := search.others_calls(text)) is not None:
                        calls = orjson.dumps(others).decode()
                        values[name] = self._context.cipher.encrypt_calls(callback_jobs(calls), place.id, calls)
                if values:
                    connection.execute(update(table).where(*it).values(values))

    async def erase_in_audit_log(self, places: Collection[DataLocation]) -> str | None:
        """Remove the person from these entries of the audit trail. Returns why that has failed, if it has: the log
        may be append-only for this user."""

        def work(connection: Connection) -> None:
            for place in places:
                connection.execute(update(audit_log).where(_is_at(place)).values(dict.fromkeys(place.found_in, ERASED)))

        try:
            await self._context.database.write(work)
        except ActorJobsError as error:
            return f"the audit trail still names the person; erase again as a user who may update it: {error}"
        return None

    async def wipe(self, *, erased: bool) -> str | None:
        """See `Database.wipe`."""
        return await self._context.database.wipe(erased=erased)


def _is_at(place: DataLocation) -> ColumnElement[bool]:
    return SEARCHED[place.kind][0] == (int(place.id) if place.kind in ("operation", "audit entry") else place.id)


def _tenant_of(row: Row, texts: Texts) -> object:
    envelope: Any = try_parse_json(dict(texts)["envelope"]) if row.get("envelope") else None
    return envelope.get("tenant") if hasattr(envelope, "get") else row.get("tenant")


def _without_operator(detail: str) -> str:
    """Who has canceled a run is not whom the run is about."""
    told: Any = try_parse_json(detail)
    return orjson.dumps({**told, "by": None}).decode() if hasattr(told, "get") else detail
