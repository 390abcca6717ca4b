"""Locate a data subject's data, and erase it from records other than runs.

Runs are deleted through `RunStore`. No index supports this search and values may be
encrypted, so all rows are read page by page and matched in Python.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, Literal, TypeAlias

import orjson
from sqlalchemy import Column, ColumnElement, Connection, Table, select, true

from actorjobs._codec.encryption import check_decrypted
from actorjobs._model.streams import StreamEntry, join_fields, join_text, without_retracted
from actorjobs._store.admin.data_subject import DataSubject, try_parse_json
from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.dependencies.batches import callback_jobs
from actorjobs._store.schema.bulk import Change, delete_rows, update_rows
from actorjobs._store.schema.columns import Values, among
from actorjobs._store.schema.tables import (
    CALLBACK_COLUMNS,
    NO_RECIPIENT,
    attempts,
    audit_log,
    batches,
    events,
    limit_keys,
    limit_settings,
    messages,
    operations,
    queues,
    runs,
    schedules,
    steps,
    streams,
    waits,
)
from actorjobs._store.sql.cipher import ENCRYPTABLE
from actorjobs._store.streams import SegmentRow, read_segment
from actorjobs._support.sequences import batched
from actorjobs.errors import ActorJobsError

PAGE_SIZE = 200
STREAMS_PER_QUERY = 20
ERASED: Final = "[erased]"

Kind: TypeAlias = Literal[
    "message", "run", "batch", "schedule", "limit key", "limit setting", "queue", "operation", "audit entry"
]
"""The kind of record that a `DataLocation` refers to."""
Texts: TypeAlias = Sequence[tuple[str, str]]
"""A row's `(column, text)` pairs. Related tables use names like `attempts.error`."""

_RUN_COLUMNS = (
    *("payload", "constructor_args", "result", "checkpoint", "progress", "tags", "meta", "reason", "order_key"),
    *("tenant", "partition_key", "idempotency_key", "deduplication_key", "uniqueness_config", "baggage", "tracestate"),
    "first_payload",
)
SEARCHED_COLUMNS: Final[Mapping[Kind, tuple[Column[Any], Sequence[str]]]] = {
    # Messages come first, so that one that is delivered during the search is not missed.
    "message": (messages.c.id, ("run_key", "name", "value", "key", "tenant")),
    "run": (runs.c.id, _RUN_COLUMNS),
    "batch": (batches.c.id, ("name", "key", "tenant", *CALLBACK_COLUMNS)),
    "schedule": (schedules.c.name, ("name", "envelope", "reason", "last_error")),
    "limit key": (limit_keys.c.name, ("name",)),
    "limit setting": (limit_settings.c.name, ("name", "reason")),
    "queue": (queues.c.name, ("reason",)),
    "operation": (operations.c.id, ("target", "scope", "failed", "error")),
    "audit entry": (audit_log.c.id, ("target", "reason", "tenant")),
}
"""Each record kind's identifying column and the columns that can hold personal data."""
RUN_DETAIL_COLUMNS: Final[Mapping[Table, Sequence[str]]] = {
    attempts: ("error", "log"),
    steps: ("name", "result", "error", "checkpoint", "source"),
    waits: ("source",),
    messages: ("name", "value", "key", "reason"),
    events: ("detail",),
}
"""The columns that can hold personal data in the tables that belong to a run."""

_KEY_COLUMNS = {
    *("idempotency_key", "deduplication_key", "tags", "name", "key", "run_key"),
    *("steps.name", "steps.source", "waits.source", "messages.name", "messages.key"),
}
_SOURCE_COLUMNS = ("replay_of", "input_from", "parent")


@dataclass(frozen=True, slots=True, kw_only=True)
class DataLocation:
    """A stored record that contains a data subject's data.

    Attributes:
        kind: The kind of record. An `"operation"` is a bulk operation that was started
            from the dashboard or the admin API. A `"message"` was sent to a key that no
            run has yet. Other messages are part of their run.
        id: The ID of a run, message, batch, operation or audit entry, or the name of
            any other record.
        found_in: The matching columns, such as `payload`, `idempotency_key` or
            `attempts.error`. Three values describe how the run derives from `source`:
            as its replay (`replay_of`), its next chain link (`input_from`) or its child
            (`parent`).
        source: The ID of the subject's run that this run derives from, if any.
        job: The name of the job, if the record is a run.
        state: The state, if the record is a run.
    """

    kind: Kind
    id: str
    found_in: tuple[str, ...]
    source: str | None = None
    job: str | None = None
    state: str | None = None


@dataclass(kw_only=True)
class Search:
    """The state of a search for a data subject."""

    subject: DataSubject
    tenant: str | None
    locations: dict[tuple[Kind, str], DataLocation] = field(default_factory=dict[tuple[Kind, str], DataLocation])
    similar: dict[tuple[Kind, str], DataLocation] = field(default_factory=dict[tuple[Kind, str], DataLocation])
    """The records that contain a value only as a substring of a longer word."""
    subject_runs: set[str] = field(default_factory=set[str])
    """The IDs of the runs that concern only this subject.

    Runs derived from these runs belong to the subject too.
    """
    unseen_sources: dict[str, str] = field(default_factory=dict[str, str])
    """A map from each source run not yet read to the first run derived from it.

    IDs are ordered by time, but clock skew between hosts can put a derived run before
    its source.
    """

    def columns_in(self, texts: Texts) -> list[str]:
        """Return the columns that identify the subject."""
        candidates = [(name, text) for name, text in texts if self.subject.may_appear_in(text)]
        columns = [name for name, text in candidates if self.subject.appears_in(text)]
        # A key such as `welcome-ada@example.com` matches `ada@example.com`, unless the
        # other columns show that `welcome-ada@example.com` is itself the address.
        if columns or all(name in _KEY_COLUMNS for name, _ in candidates):
            columns += [
                name for name, text in candidates if name in _KEY_COLUMNS and self.subject.appears_in(text, is_key=True)
            ]
        return list(dict.fromkeys(columns))

    def collect_matches(self, kind: Kind, row: Values, texts: Texts) -> None:
        """Add the row to `locations` or `similar` if it matches."""
        key = str(row[SEARCHED_COLUMNS[kind][0].name])
        columns = self.columns_in(texts)
        run_fields: dict[str, Any] = {}
        if kind == "run":
            source_column = self._trace_source(row, dict(texts).get("payload"), in_payload="payload" in columns)
            run_fields = {"job": row["job"], "state": row["state"], "source": source_column and row[source_column]}
            columns += [source_column] if source_column else []
        elif kind == "batch":
            calls = [
                name for name, text in texts if name in CALLBACK_COLUMNS and self.remaining_callbacks(text) is not None
            ]
            columns = list(dict.fromkeys(columns + calls))
        if columns:
            self.locations[kind, key] = DataLocation(kind=kind, id=key, found_in=tuple(columns), **run_fields)
            self.similar.pop((kind, key), None)
        elif candidates := [name for name, text in texts if self.subject.may_appear_in(text, only_distinct=True)]:
            self.similar[kind, key] = DataLocation(
                kind=kind, id=key, found_in=tuple(dict.fromkeys(candidates)), **run_fields
            )

    def _trace_source(self, row: Values, payload: str | None, *, in_payload: bool) -> str | None:
        """Record whether the run belongs to the subject.

        Returns:
            The column that links the run to another run of the subject, if any.
        """
        for name in _SOURCE_COLUMNS:
            if row[name] is not None and row[name] > row["id"]:
                self.unseen_sources.setdefault(row[name], row["id"])
        source_column = next((name for name in _SOURCE_COLUMNS if row[name] in self.subject_runs), None)
        owns = self.subject.owns(try_parse_json(payload)) if source_column or in_payload else None
        # A replay stays linked even if its payload names a different subject, because
        # the replay may merely have corrected the email address.
        if owns is False and source_column != "replay_of":
            source_column = None
        if owns or source_column:
            self.subject_runs.add(row["id"])
        return source_column

    def remaining_callbacks(self, text: str) -> list[Any] | None:
        """Return a batch's callbacks, excluding those that concern the subject.

        The result is `None` if no callback concerns the subject.
        """
        try:
            envelopes = [{**envelope} for envelope in try_parse_json(text)]
        except TypeError:  # The stored value is corrupt.
            return [] if self.subject.appears_in(text) else None
        remaining = [envelope for envelope in envelopes if not self._is_subject_callback(envelope)]
        return remaining if len(remaining) < len(envelopes) else None

    def _is_subject_callback(self, envelope: Mapping[str, Any]) -> bool:
        is_child = (
            str(envelope.get("parent")) in self.subject_runs and self.subject.owns(envelope.get("payload")) is not False
        )
        return is_child or self.subject.appears_in(orjson.dumps(envelope).decode())


class PrivacyStore(Repository):
    """The personal data repository, available as `store.privacy`."""

    async def search(self, search: Search) -> None:
        """Scan the whole namespace, or only the records of the search's tenant."""
        for kind in SEARCHED_COLUMNS:
            await self._scan(search, kind, true())
            while restart_ids := [
                search.unseen_sources[run_id] for run_id in search.subject_runs & search.unseen_sources.keys()
            ]:
                count_before = len(search.subject_runs)
                await self._scan(search, "run", runs.c.id >= min(restart_ids))
                if len(search.subject_runs) == count_before:
                    break
            search.unseen_sources.clear()

    async def _scan(self, search: Search, kind: Kind, start: ColumnElement[bool]) -> None:
        key = SEARCHED_COLUMNS[kind][0]
        while page := await self._read_page(kind, start):
            for row, texts in page:
                if search.tenant is None or search.tenant == _get_tenant(row, texts):
                    search.collect_matches(kind, row, texts)
            start = key > page[-1][0][key.name]

    @reads
    def _read_page(self, connection: Connection, kind: Kind, start: ColumnElement[bool]) -> list[tuple[Values, Texts]]:
        return self._read(connection, kind, start)

    def _read(
        self, connection: Connection, kind: Kind, *conditions: ColumnElement[bool], lock: bool = False
    ) -> list[tuple[Values, Texts]]:
        """Read the first page of rows that meet the conditions, with their texts."""
        key, names = SEARCHED_COLUMNS[kind]
        table = key.table
        extra_names = ("job", "state", "has_stream", *_SOURCE_COLUMNS) if kind == "run" else ()
        columns = [table.c[name] for name in dict.fromkeys((key.name, *names, *extra_names))]
        query = (
            select(*columns)
            .where(table.c.namespace == self._context.namespace, *conditions)
            .order_by(key)
            .limit(PAGE_SIZE)
        )
        if kind == "message":
            query = query.where(messages.c.recipient_id == NO_RECIPIENT)
        rows = self._context.fetch_all(connection, query.with_for_update() if lock else query)
        related_texts = defaultdict[str, list[tuple[str, str]]](list)
        for related_table, related_names in RUN_DETAIL_COLUMNS.items() if kind == "run" and rows else ():
            # A message's ciphertext is bound to its own ID rather than to its run's.
            run_id, *owner = messages.c["recipient_id", "id"] if related_table is messages else [related_table.c.run_id]
            query = select(run_id, *owner, *related_table.c[*related_names]).where(
                among(run_id, [row["id"] for row in rows])
            )
            for row in self._context.fetch_all(connection, query):
                related_texts[row[run_id.name]] += self._extract_texts(
                    row, related_names, f"{related_table.name.removeprefix('actorjobs_')}."
                )
        streamed = [row["id"] for row in rows if row.get("has_stream")]
        for page in batched(streamed, STREAMS_PER_QUERY):
            query = select(streams).where(among(streams.c.run_id, page))
            segments = self._context.fetch_all(connection, query.order_by(*streams.primary_key))
            for owner_id, group in groupby(segments, itemgetter("run_id")):
                related_texts[owner_id] += [("streams.value", text) for text in self._read_stream(group)]
        return [(row, [*self._extract_texts(row, names), *related_texts[row[key.name]]]) for row in rows]

    def _read_stream(self, rows: Iterable[Values]) -> Iterator[str]:
        """Yield a stream's values, including retracted ones, both as written and concatenated."""
        entries: list[StreamEntry] = []
        for row in rows:
            segment = read_segment(SegmentRow.read(row))
            if isinstance(segment, Exception):
                yield from (text for _, text in self._extract_texts(row, ["value"]))
            else:
                entries += segment.entries()
        yield orjson.dumps([entry.value for entry in entries if isinstance(entry.value, str)]).decode()
        # A word can span a reset, and retracted values are still stored.
        for by_step in (join_text(entries), join_text(without_retracted(entries))):
            yield orjson.dumps([[step, values, join_fields(values)] for step, values in by_step.items()]).decode()

    def _extract_texts(self, row: Values, names: Sequence[str], prefix: str = "") -> Iterator[tuple[str, str]]:
        """Yield the texts of these columns. All searched text passes through here."""
        for name in names:
            if row[name]:
                text = str(row[name])
                if name in ENCRYPTABLE:
                    # Without this check, undecryptable data would be reported as
                    # absent.
                    check_decrypted(text)
                yield prefix + name, _strip_principal(text) if name == "detail" else text

    @reads
    def texts(self, connection: Connection, location: DataLocation) -> Texts:
        """Return the texts of a record, or nothing if it has been deleted."""
        is_record = SEARCHED_COLUMNS[location.kind][0] == _parse_id(location)
        return [pair for _, texts in self._read(connection, location.kind, is_record) for pair in texts]

    @writes
    def erase(self, connection: Connection, search: Search, locations: Sequence[DataLocation]) -> None:
        """Remove the subject from records other than runs and audit entries."""
        for kind, (key, _) in SEARCHED_COLUMNS.items():
            ids = [_parse_id(location) for location in locations if location.kind == kind]
            deleted: list[Values] = []
            changes: list[Change] = []
            pages = batched(ids, PAGE_SIZE)
            for row, texts in (
                item for page in pages for item in self._read(connection, kind, key.in_(page), lock=True)
            ):
                identity = {"namespace": self._context.namespace, key.name: row[key.name]}
                match = {column.name: identity[column.name] for column in key.table.primary_key}
                values = self._build_erasure(search, kind, row[key.name], texts)
                if values is None:
                    deleted.append(match)
                else:
                    changes.append((match, values))
            delete_rows(connection, key.table, deleted)
            update_rows(connection, key.table, changes)

    def _build_erasure(self, search: Search, kind: Kind, record_id: str, texts: Texts) -> Values | None:
        """Return the values that remove the subject from a record, or `None` to delete it."""
        columns = search.columns_in(texts)
        if kind in ("operation", "message") or (kind != "batch" and {"name", "envelope"}.intersection(columns)):
            return None
        # Include the ID, because a batch's tenant, name and key must be unique together.
        replacement = f"{ERASED} {record_id}" if kind == "batch" else ERASED
        values = {name: replacement for name in columns if name not in CALLBACK_COLUMNS}
        for name, text in texts:
            if name in CALLBACK_COLUMNS and (remaining := search.remaining_callbacks(text)) is not None:
                calls = orjson.dumps(remaining).decode()
                values[name] = self._context.cipher.encrypt_calls(callback_jobs(calls), record_id, calls)
        return values

    async def erase_in_audit_log(self, locations: Collection[DataLocation]) -> str | None:
        """Remove the subject from audit entries.

        Returns:
            An error message if the log is append-only for this database user, or `None`
            on success.
        """
        changes = [({"id": _parse_id(location)}, dict.fromkeys(location.found_in, ERASED)) for location in locations]
        try:
            await self._context.database.write(lambda connection: update_rows(connection, audit_log, changes))
        except ActorJobsError as error:
            return (
                "The audit log still identifies the data subject. "
                f"Erase again as a database user who can update it. The update failed: {error}"
            )
        return None

    async def wipe(self, *, erased: bool) -> str | None:
        """Remove deleted data from the database files. See `Database.wipe`."""
        return await self._context.database.wipe(erased=erased)


def _parse_id(location: DataLocation) -> int | str:
    return int(location.id) if location.kind in ("operation", "audit entry") else location.id


def _get_tenant(row: Values, texts: Texts) -> object:
    envelope: Any = try_parse_json(dict(texts)["envelope"]) if row.get("envelope") else None
    return envelope.get("tenant") if hasattr(envelope, "get") else row.get("tenant")


def _strip_principal(detail: str) -> str:
    """Remove `by` from an event, since the principal is not the run's data subject."""
    parsed: Any = try_parse_json(detail)
    return orjson.dumps({**parsed, "by": None}).decode() if hasattr(parsed, "get") else detail
