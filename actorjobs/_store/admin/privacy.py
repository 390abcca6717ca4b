"""Locate a data subject's data, and erase it from records other than runs.

Runs are deleted through `DeleteStore`. No index supports this search and values may be
encrypted, so all rows are read page by page and matched in Python.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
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
from actorjobs._store.schema.typed_row import TypedRow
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
    *("tenant", "partition_key", "idempotency_key", "work_key", "uniqueness_config", "baggage", "tracestate"),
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
    "operation": (operations.c.id, ("target", "scope", "failed", "notes", "error")),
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
    *("idempotency_key", "work_key", "tags", "name", "key", "run_key"),
    *("steps.name", "steps.source", "waits.source", "messages.name", "messages.key"),
}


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


@dataclass(frozen=True)
class _ScannedRun(TypedRow):
    """The columns that a search reads from a run, besides the searched columns."""

    id: str
    job: str
    state: str
    has_stream: bool | None
    replay_of: str | None
    input_from: str | None
    parent: str | None

    @property
    def sources(self) -> dict[str, str]:
        """The IDs of the runs that this run derives from, by column, in order of precedence."""
        links = {"replay_of": self.replay_of, "input_from": self.input_from, "parent": self.parent}
        return {column: run_id for column, run_id in links.items() if run_id is not None}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Record:
    """A stored record of any kind, with the texts to search."""

    kind: Kind
    id: int | str
    tenant: object
    texts: Texts
    run: _ScannedRun | None

    def to_location(self, columns: Iterable[str], source: str | None = None) -> DataLocation:
        found_in = tuple(dict.fromkeys(columns))
        location = DataLocation(kind=self.kind, id=str(self.id), found_in=found_in)
        if self.run is None:
            return location
        return replace(location, source=source, job=self.run.job, state=self.run.state)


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
            for name, text in candidates:
                if name in _KEY_COLUMNS and self.subject.appears_in(text, is_key=True):
                    columns.append(name)
        return list(dict.fromkeys(columns))

    def collect_matches(self, record: _Record) -> None:
        """Add the record to `locations` or `similar` if it matches."""
        columns = self.columns_in(record.texts)
        source = None
        if record.run is not None:
            payload = dict(record.texts).get("payload")
            source_column = self._trace_source(record.run, payload, in_payload="payload" in columns)
            if source_column is not None:
                columns.append(source_column)
                source = record.run.sources[source_column]
        elif record.kind == "batch":
            for name, text in record.texts:
                if name in CALLBACK_COLUMNS and self.remaining_callbacks(text) is not None:
                    columns.append(name)

        key = (record.kind, str(record.id))
        if columns:
            self.locations[key] = record.to_location(columns, source)
            self.similar.pop(key, None)
            return
        candidates = [name for name, text in record.texts if self.subject.may_appear_in(text, only_distinct=True)]
        if candidates:
            self.similar[key] = record.to_location(candidates)

    def _trace_source(self, run: _ScannedRun, payload: str | None, *, in_payload: bool) -> str | None:
        """Record whether the run belongs to the subject.

        Returns:
            The column that links the run to another run of the subject, if any.
        """
        source_column = None
        for column, source in run.sources.items():
            if source > run.id:
                self.unseen_sources.setdefault(source, run.id)
            if source_column is None and source in self.subject_runs:
                source_column = column
        if source_column is None and not in_payload:
            return None

        owns = self.subject.owns(try_parse_json(payload))
        # A replay stays linked even if its payload names a different subject, because
        # the replay may merely have corrected the email address.
        if owns is False and source_column != "replay_of":
            source_column = None
        if owns or source_column is not None:
            self.subject_runs.add(run.id)
        return source_column

    def find_runs_to_reread(self) -> list[str]:
        """Return the IDs of the runs that were read before their source, which belongs to the subject."""
        sources = self.subject_runs & self.unseen_sources.keys()
        return [self.unseen_sources[source] for source in sources]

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
        is_child = str(envelope.get("parent")) in self.subject_runs
        if is_child and self.subject.owns(envelope.get("payload")) is not False:
            return True
        return self.subject.appears_in(orjson.dumps(envelope).decode())


class PrivacyStore(Repository):
    """The personal data repository, available as `store.privacy`."""

    async def search(self, search: Search) -> None:
        """Scan the whole namespace, or only the records of the search's tenant."""
        for kind in SEARCHED_COLUMNS:
            await self._scan(search, kind, true())
            while restart_ids := search.find_runs_to_reread():
                count_before = len(search.subject_runs)
                await self._scan(search, "run", runs.c.id >= min(restart_ids))
                if len(search.subject_runs) == count_before:
                    break
            search.unseen_sources.clear()

    async def _scan(self, search: Search, kind: Kind, start: ColumnElement[bool]) -> None:
        key, _ = SEARCHED_COLUMNS[kind]
        while page := await self._read_page(kind, start):
            for record in page:
                if search.tenant is None or search.tenant == record.tenant:
                    search.collect_matches(record)
            start = key > page[-1].id

    @reads
    def _read_page(self, connection: Connection, kind: Kind, start: ColumnElement[bool]) -> list[_Record]:
        return self._read(connection, kind, start)

    def _read(
        self, connection: Connection, kind: Kind, *conditions: ColumnElement[bool], lock: bool = False
    ) -> list[_Record]:
        """Read the first page of records that meet the conditions."""
        key, searched = SEARCHED_COLUMNS[kind]
        table = key.table
        names = [key.name, *searched]
        if kind == "run":
            names += _ScannedRun.field_names()
        columns = [table.c[name] for name in dict.fromkeys(names)]
        query = select(*columns).where(table.c.namespace == self._context.namespace, *conditions)
        query = query.order_by(key).limit(PAGE_SIZE)
        if kind == "message":
            query = query.where(messages.c.recipient_id == NO_RECIPIENT)
        if lock:
            query = query.with_for_update()
        rows = self._context.fetch_all(connection, query)

        details: Mapping[str, Texts] = {}
        if kind == "run" and rows:
            details = self._read_run_details(connection, _ScannedRun.read_all(rows))

        records: list[_Record] = []
        for values in rows:
            texts = list(self._extract_texts(values, searched))
            run = None
            if kind == "run":
                run = _ScannedRun.read(values)
                texts += details.get(run.id, ())
            records.append(_Record(kind=kind, id=values[key.name], tenant=_get_tenant(values), texts=texts, run=run))
        return records

    def _read_run_details(self, connection: Connection, rows: Sequence[_ScannedRun]) -> Mapping[str, Texts]:
        """Return the texts in the tables that belong to these runs, by run ID."""
        texts = defaultdict[str, list[tuple[str, str]]](list)
        run_ids = [run.id for run in rows]
        for table, names in RUN_DETAIL_COLUMNS.items():
            if table is messages:
                run_column = messages.c.recipient_id
                # A message's ciphertext is bound to its own ID rather than to its run's.
                query = select(run_column, messages.c.id, *table.c[*names])
            else:
                run_column = table.c.run_id
                query = select(run_column, *table.c[*names])
            prefix = table.name.removeprefix("actorjobs_") + "."
            for values in self._context.fetch_all(connection, query.where(among(run_column, run_ids))):
                texts[values[run_column.name]] += self._extract_texts(values, names, prefix)

        streamed = [run.id for run in rows if run.has_stream]
        for page in batched(streamed, STREAMS_PER_QUERY):
            query = select(streams).where(among(streams.c.run_id, page))
            segments = self._context.fetch_all(connection, query.order_by(*streams.primary_key))
            for run_id, group in groupby(segments, itemgetter("run_id")):
                texts[run_id] += [("streams.value", text) for text in self._read_stream(group)]
        return texts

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
            if not row[name]:
                continue
            text = str(row[name])
            if name in ENCRYPTABLE:
                # Without this check, undecryptable data would be reported as absent.
                check_decrypted(text)
            if name == "detail":
                text = _strip_principal(text)
            yield prefix + name, text

    @reads
    def texts(self, connection: Connection, location: DataLocation) -> Texts:
        """Return the texts of a record, or nothing if it has been deleted."""
        key, _ = SEARCHED_COLUMNS[location.kind]
        records = self._read(connection, location.kind, key == _parse_id(location))
        return [pair for record in records for pair in record.texts]

    @writes
    def erase(self, connection: Connection, search: Search, locations: Sequence[DataLocation]) -> None:
        """Remove the subject from records other than runs and audit entries."""
        for kind, (key, _) in SEARCHED_COLUMNS.items():
            ids = [_parse_id(location) for location in locations if location.kind == kind]
            deleted: list[Values] = []
            changes: list[Change] = []
            for page in batched(ids, PAGE_SIZE):
                for record in self._read(connection, kind, key.in_(page), lock=True):
                    identity = {"namespace": self._context.namespace, key.name: record.id}
                    match = {column.name: identity[column.name] for column in key.table.primary_key}
                    values = self._build_erasure(search, record)
                    if values is None:
                        deleted.append(match)
                    else:
                        changes.append((match, values))
            delete_rows(connection, key.table, deleted)
            update_rows(connection, key.table, changes)

    def _build_erasure(self, search: Search, record: _Record) -> Values | None:
        """Return the values that remove the subject from a record, or `None` to delete it."""
        if record.kind in ("operation", "message"):
            return None
        columns = search.columns_in(record.texts)
        if record.kind == "batch":
            return self._build_batch_erasure(search, record, columns)
        if "name" in columns or "envelope" in columns:
            return None
        return dict.fromkeys(columns, ERASED)

    def _build_batch_erasure(self, search: Search, batch: _Record, columns: Sequence[str]) -> Values:
        """Return the values that overwrite a batch's matching columns and drop the subject's callbacks."""
        # Include the ID, because a batch's tenant, name and key must be unique together.
        values = {name: f"{ERASED} {batch.id}" for name in columns if name not in CALLBACK_COLUMNS}
        for name, text in batch.texts:
            if name not in CALLBACK_COLUMNS:
                continue
            remaining = search.remaining_callbacks(text)
            if remaining is not None:
                calls = orjson.dumps(remaining).decode()
                values[name] = self._context.cipher.encrypt_calls(callback_jobs(calls), str(batch.id), calls)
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


def _get_tenant(values: Values) -> object:
    """Return the tenant of a record. A schedule keeps its tenant in its envelope."""
    if values.get("envelope"):
        envelope: Any = try_parse_json(str(values["envelope"]))
        if hasattr(envelope, "get"):
            return envelope.get("tenant")
    return values.get("tenant")


def _strip_principal(detail: str) -> str:
    """Remove `by` from an event, since the principal is not the run's data subject."""
    parsed: Any = try_parse_json(detail)
    if not hasattr(parsed, "get"):
        return detail
    return orjson.dumps({**parsed, "by": None}).decode()
