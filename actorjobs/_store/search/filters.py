"""The condition by which a database finds the runs that match a filter."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC
from typing import Any

import orjson
from sqlalchemy import ColumnElement, and_, false, func, not_, or_, select, true

from actorjobs._codec.encryption import ENCRYPTED
from actorjobs._jobs.steps.names import DISPATCH
from actorjobs._model.run import RunFilter, RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.tables import attempts, runs
from actorjobs._store.search.terms import Term, field_texts, in_json, parse_words, spellings
from actorjobs._store.sql.dialect import Dialect
from actorjobs._store.sql.new_rows import unstorable


def matching(core: StoreContext, where: RunFilter) -> ColumnElement[bool]:
    """The condition for runs of this namespace that match."""
    given = [where.job, where.queue, where.tenant, where.tag, where.search, where.parent, where.batch]
    given += [where.worker, where.idempotency_key, *(where.payload or {}), *(where.payload or {}).values()]
    if any(unstorable(word) for word in given if word is not None):
        return false()
    conditions: list[ColumnElement[bool]] = [runs.c.namespace == core.namespace]
    if where.state is not None:
        conditions.append(runs.c.state.in_([state.value for state in where.state]))
    if where.job is not None:
        is_job = runs.c.job == where.job
        if where.job.endswith("*"):
            is_job = func.substr(runs.c.job, 1, len(where.job) - 1) == where.job[:-1]
        conditions.append(is_job)
    for column, value in (
        ("queue", where.queue),
        ("tenant", where.tenant),
        ("parent", where.parent),
        ("batch", where.batch),
        ("claimed_by", where.worker),
        ("idempotency_key", where.idempotency_key),
    ):
        if value is not None:
            conditions.append(runs.c[column] == value)
    for column, names in (("job", where.jobs), ("queue", where.queues), ("tenant", where.tenants)):
        if names is not None:
            conditions.append(runs.c[column].in_([one for one in names if not unstorable(one)]))
    if where.error is not None:
        conditions.append(runs.c.error_group.in_(where.error))
    for path, value in (where.payload or {}).items():
        conditions.append(core.dialect.json_text(runs.c.payload, path.split(".")) == value)
    if where.tag is not None:
        conditions.append(core.dialect.contains(runs.c.tags, orjson.dumps(where.tag).decode()))
    if where.since is not None:
        conditions.append(runs.c.inserted_at >= where.since.astimezone(UTC))
    if where.until is not None:
        conditions.append(runs.c.inserted_at < where.until.astimezone(UTC))
    if where.ended_since is not None:
        conditions.append(runs.c.finished_at >= where.ended_since.astimezone(UTC))
    if where.replayed is not None:
        conditions.append(runs.c.replayed_as.is_not(None) if where.replayed else runs.c.replayed_as.is_(None))
    conditions += [_has_word(core.dialect, word) for word in parse_words(where.search)]
    return and_(true(), *conditions)


def _in_payload(dialect: Dialect, has: Callable[[Any, str], ColumnElement[bool]], text: str) -> ColumnElement[bool]:
    """Whether the payload has the text, but not among its encrypted bytes: short words are there by chance."""
    is_plain = func.substr(runs.c.payload, 1, len(ENCRYPTED)) != ENCRYPTED
    rest = func.substr(runs.c.payload, len(ENCRYPTED) + 1)
    return and_(has(runs.c.payload, text), or_(is_plain, has(func.substr(rest, dialect.position(rest, '"') + 1), text)))


def _has_word(dialect: Dialect, word: Term) -> ColumnElement[bool]:
    """The condition for runs that have this word in their job, payload, key, tags or last error. See `matches_words`."""
    found: list[ColumnElement[bool]] = []
    failed: list[ColumnElement[bool]] = []
    is_own_key = not_(dialect.contains(runs.c.idempotency_key, DISPATCH))  # keys that we make have random ids in them
    for text in spellings(word.text):
        quoted, has = in_json(text), dialect.mentions
        found += [_in_payload(dialect, has, quoted), has(runs.c.job, text)]
        found += [and_(has(runs.c.idempotency_key, text), is_own_key), has(runs.c.tags, quoted)]
        parts = (dialect.json_text(attempts.c.error, [name]) for name in ("name", "message"))
        # Parsing takes long, so at first the whole text is looked at, which has the traceback, too.
        failed.append(and_(has(attempts.c.error, quoted), or_(*(has(part, text) for part in parts))))
    if word.is_field:
        found += [_in_payload(dialect, dialect.contains, text) for text in field_texts(word)]
    if word.run_id is not None:
        found.append(runs.c.id.endswith(word.run_id))
    last = select(or_(*failed)).where(attempts.c.run_id == runs.c.id, attempts.c.error.is_not(None))
    last = last.order_by(attempts.c.number.desc()).limit(1).correlate(runs)
    # Most runs have no error, so that their attempts need not be read.
    may_go_well = runs.c.state.in_([RunState.RUNNING.value, RunState.SUCCEEDED.value])
    may_have_failed = or_(runs.c.reason.is_not(None), runs.c.attempt > 1, and_(runs.c.attempt == 1, not_(may_go_well)))
    return or_(*found, and_(may_have_failed, last.scalar_subquery()))
