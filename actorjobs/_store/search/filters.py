"""Translate a `RunFilter` to a SQL condition."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import replace
from datetime import UTC
from typing import Any, TypeAlias

import orjson
from sqlalchemy import ColumnElement, Connection, and_, false, func, not_, or_, select

from actorjobs._codec.encryption import ENCRYPTED
from actorjobs._jobs.dispatch.stored_fields import unstorable
from actorjobs._model.durable import GENERATED_KEY
from actorjobs._model.run import RunFilter, RunState, as_names, expand_jobs, is_short_id
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import as_locking, fetch_ids
from actorjobs._store.schema.columns import has_short_id, id_ends_with, unindexed
from actorjobs._store.schema.tables import attempts, runs, steps
from actorjobs._store.search.terms import ErrorLine, Term, escape_json, field_texts, parse_search_terms, spellings
from actorjobs._store.sql.dialect import Dialect

FAILING = (RunState.DEAD_LETTERED, RunState.RETRYING)
_ERROR_GROUP_ID = re.compile(r"[0-9a-f]{16}")

Selection: TypeAlias = RunFilter | Set[str]
"""The runs of a bulk operation, as a filter or as IDs."""


def list_error_classes(errors: Iterable[str] | None) -> list[str]:
    """Return the values of an `error` criterion that are class names, and not IDs of groups."""
    return [error for error in errors or () if not _ERROR_GROUP_ID.fullmatch(error)]


def with_implied_states(where: RunFilter) -> RunFilter:
    """Restrict a filter on error groups to the failing runs, unless it names other states."""
    if where.error is not None and where.state is None and not list_error_classes(where.error):
        return replace(where, state=FAILING)
    return where


def build_condition(context: StoreContext, where: RunFilter) -> ColumnElement[bool]:
    """Build the condition for the matching runs of this namespace."""
    texts = [where.tag, where.search, where.parent, where.batch, where.worker, where.idempotency_key]
    if where.payload:
        texts += [*where.payload.keys(), *where.payload.values()]
    if any(unstorable(text) for text in texts if text is not None):
        return false()
    columns = _match_columns(context, with_implied_states(where))
    content = _match_content(context.dialect, where)
    return and_(runs.c.namespace == context.namespace, *columns, *_match_history(where), *content)


def filter_selected(
    context: StoreContext, connection: Connection, selection: Selection, run_ids: Iterable[str], *, lock: bool = False
) -> set[str]:
    """Return the IDs among these that a bulk operation selects."""
    if not isinstance(selection, RunFilter):
        return {run_id for run_id in run_ids if run_id in selection}
    query = select(runs.c.id).where(unindexed(build_condition(context, selection)))
    return set(fetch_ids(connection, as_locking(query, False) if lock else query, runs.c.id, run_ids))


def _match_columns(context: StoreContext, where: RunFilter) -> Iterator[ColumnElement[bool]]:
    if where.state is not None:
        yield runs.c.state.in_([state.value for state in where.state])
    if where.job is not None:
        jobs, prefixes = expand_jobs(where.job)
        by_prefix = [func.substr(runs.c.job, 1, len(prefix)) == prefix for prefix in prefixes if not unstorable(prefix)]
        yield or_(_is_any_of(runs.c.job, jobs), *by_prefix)
    for column, value in (
        ("parent", where.parent),
        ("batch", where.batch),
        ("claimed_by", where.worker),
        ("idempotency_key", where.idempotency_key),
    ):
        if value is not None:
            yield runs.c[column] == value
    for column, names in (("queue", where.queue), ("tenant", where.tenant)):
        if names is not None:
            yield _is_any_of(runs.c[column], as_names(names))
    if where.error is not None:
        yield or_(_is_any_of(runs.c.error_group, where.error), *_match_error_classes(context.dialect, where.error))


def _match_error_classes(dialect: Dialect, errors: Sequence[str]) -> Iterator[ColumnElement[bool]]:
    # A run leaves its group when it recovers, but its attempts keep their errors.
    if names := list_error_classes(errors):
        yield _last_error_matches(_is_any_of(dialect.json_text(attempts.c.error, ["name"]), names))


def _match_history(where: RunFilter) -> Iterator[ColumnElement[bool]]:
    if where.since is not None:
        yield runs.c.inserted_at >= where.since.astimezone(UTC)
    if where.until is not None:
        yield runs.c.inserted_at < where.until.astimezone(UTC)
    if where.finished_since is not None:
        yield runs.c.finished_at >= where.finished_since.astimezone(UTC)
    if where.replayed is not None:
        yield runs.c.replayed_as.is_not(None) if where.replayed else runs.c.replayed_as.is_(None)
    if where.is_replay is not None:
        yield runs.c.replay_of.is_not(None) if where.is_replay else runs.c.replay_of.is_(None)
    if where.has_journal is not None:
        has_entry = select(steps.c.run_id).where(steps.c.run_id == runs.c.id).exists()
        yield has_entry if where.has_journal else not_(has_entry)


def _match_content(dialect: Dialect, where: RunFilter) -> Iterator[ColumnElement[bool]]:
    for path, value in (where.payload or {}).items():
        yield dialect.json_text(runs.c.payload, path.split(".")) == value
    if where.tag is not None:
        yield dialect.contains(runs.c.tags, orjson.dumps(where.tag).decode())
    for term in parse_search_terms(where.search):
        yield _matches_term(dialect, term)


def _is_any_of(column: ColumnElement[Any], names: Sequence[str]) -> ColumnElement[bool]:
    storable = [name for name in names if not unstorable(name)]
    return column.in_(storable) if storable else false()


def _in_payload(
    dialect: Dialect, contains: Callable[[Any, str], ColumnElement[bool]], text: str
) -> ColumnElement[bool]:
    """Build the condition that the unencrypted part of the payload contains the text.

    Short terms would match the ciphertext by chance.
    """
    is_plain = func.substr(runs.c.payload, 1, len(ENCRYPTED)) != ENCRYPTED
    rest = func.substr(runs.c.payload, len(ENCRYPTED) + 1)
    return and_(
        contains(runs.c.payload, text),
        or_(is_plain, contains(func.substr(rest, dialect.position(rest, '"') + 1), text)),
    )


def _matches_term(dialect: Dialect, term: Term) -> ColumnElement[bool]:
    """Build the condition that a run's job, payload, key, tags or last error match.

    This is the SQL counterpart of `matches_terms`.
    """
    conditions: list[ColumnElement[bool]] = []
    error_conditions: list[ColumnElement[bool]] = []
    # Generated idempotency keys contain random IDs, which would match by chance.
    is_user_key = not_(dialect.contains(runs.c.idempotency_key, GENERATED_KEY))
    for text in spellings(term.text):
        quoted = escape_json(text)
        contains = dialect.mentions
        conditions += [
            _in_payload(dialect, contains, quoted),
            contains(runs.c.job, text),
            and_(contains(runs.c.idempotency_key, text), is_user_key),
            contains(runs.c.tags, quoted),
        ]
        in_name = contains(dialect.json_text(attempts.c.error, ["name"]), text)
        in_message = contains(dialect.json_text(attempts.c.error, ["message"]), text)
        # Parsing JSON is slow, so first test the raw text, which includes the
        # traceback.
        error_conditions.append(and_(contains(attempts.c.error, quoted), or_(in_name, in_message)))
    if term.error_line is not None:
        error_conditions.append(_matches_error_line(dialect, term.error_line))
    for field in field_texts(term):
        if term.is_strict:
            conditions.append(_in_payload(dialect, dialect.contains, field))
        else:
            conditions += [_in_payload(dialect, dialect.mentions, text) for text in spellings(field)]
    if term.run_id is not None:
        if is_short_id(term.run_id):
            conditions.append(has_short_id(runs.c.id, term.run_id))
        else:
            conditions.append(id_ends_with(runs.c.id, term.run_id))
    return or_(*conditions, _last_error_matches(or_(*error_conditions)))


def _matches_error_line(dialect: Dialect, line: ErrorLine) -> ColumnElement[bool]:
    message = dialect.json_text(attempts.c.error, ["message"])
    return and_(
        # Only the traceback has the module of the class.
        or_(*(dialect.mentions(attempts.c.error, text) for text in spellings(line.path))),
        func.lower(dialect.json_text(attempts.c.error, ["name"])).in_(spellings(line.name)),
        or_(*(dialect.mentions(message, text) for text in spellings(line.message))),
    )


def _last_error_matches(condition: ColumnElement[bool]) -> ColumnElement[bool]:
    """Build the condition that a run's last attempt with an error meets a condition."""
    last_error = select(condition).where(attempts.c.run_id == runs.c.id, attempts.c.error.is_not(None))
    last_error = last_error.order_by(attempts.c.number.desc()).limit(1).correlate(runs)
    # Most runs have never failed, so avoid reading their attempts.
    is_running_or_succeeded = runs.c.state.in_([RunState.RUNNING.value, RunState.SUCCEEDED.value])
    may_have_failed = or_(
        runs.c.reason.is_not(None), runs.c.attempt > 1, and_(runs.c.attempt == 1, not_(is_running_or_succeeded))
    )
    return and_(may_have_failed, last_error.scalar_subquery())
