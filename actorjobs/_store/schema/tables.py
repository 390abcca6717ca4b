"""The tables. Until the first release, the only migration creates them from this file.

A run's row carries what it asked for, where it stands and its last result; an attempt's row is written once, when the
attempt ends. Ordinary transitions have no rows of their own: `actorjobs_events` keeps only what the others cannot
tell (who canceled, reopened, rescheduled).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

from sqlalchemy import BigInteger, Column, ColumnElement, Double, Index, Integer, MetaData, SmallInteger, Table, text

from actorjobs._store.schema.columns import Flag, JsonText, LongText, Serial, ShortText, UtcDateTime

HEAD = "0001"
"""The migration this version of the code needs."""
OLDEST_COMPATIBLE = "0001"
"""Releases that need at least this version work on the schema at `HEAD`. So the schema is upgraded first, then the
processes, one after the other. A migration may only add; what it replaces goes one release later."""

VERSION_TABLE = "actorjobs_schema"

metadata = MetaData()

STARTED_DIGEST = "replace(unique_digest, 'q', id)"
"""The digest of a run that is unique only while it waits ends with q. When the run starts, its id replaces the q: then
another run can have the old digest, and the claim cannot fail, because no other run has this id. (A digest and an id
have no other q.)"""

# As a single row: PostgreSQL may read all steps for an EXISTS.
HAS_STEPS_SQL = "(SELECT 1 FROM actorjobs_steps WHERE run_id = id LIMIT 1) IS NOT NULL"
"""A run with steps is half done, also while it sleeps. So no newer run takes its place."""

WAITING_DIGEST = f"""CASE WHEN unique_digest IS NULL THEN NULL WHEN {HAS_STEPS_SQL} THEN unique_digest
  ELSE replace(unique_digest, id, 'q') END"""
"""The digest of a run that is queued again: it takes its unique place again."""

ENDED_DIGEST = f"CASE WHEN substr(unique_digest, 41, 1) IN ('w', 'p') THEN NULL ELSE {STARTED_DIGEST} END"
"""A run that is over frees its place."""

SUCCEEDED_DIGEST = f"CASE WHEN substr(unique_digest, 41, 1) = 'w' THEN NULL ELSE {STARTED_DIGEST} END"
"""A run that has succeeded keeps its place if it is unique in a period."""

DURATION_BUCKETS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0)
"""The seconds up to which the durations of attempts are counted together."""

TO_CANCEL_SQL = f"""(cancel_requested_at IS NOT NULL OR
  (unique_digest IS NULL AND uniqueness_config IS NOT NULL AND NOT {HAS_STEPS_SQL}))"""
"""Running runs that end as canceled unless they succeed: on request, or because a newer run has taken their place."""

WAITING_SQL = "state IN ('scheduled', 'queued', 'retrying')"
RUNNING_SQL = "state = 'running'"
LISTED_SQL = "state NOT IN ('queued', 'running')"
"""Conditions of partial indexes. SQLite uses such an index only for a query that has these very words."""

RESPONSIVE_SQL, FRESH_SECONDS = "w.died_at IS NULL AND w.loop_lag < 2", 10
"""Others rely on a worker `w` whose event loop answers, and whose heartbeat is so fresh. It beats every 5 seconds."""

SAME_SCHEDULES_SQL = "(me.schedules IS NULL OR w.schedules = me.schedules)"
"""Worker `w` can act for worker `me`. Only a worker that declares a schedule creates its runs."""


Conditions: TypeAlias = Sequence[ColumnElement[bool]]


def as_indexed(condition: str) -> Any:
    """One of these conditions for a query. (A typed expression would reach SQLite as `(...) = 1`.)"""
    return text(f"({condition})")


runs = Table(
    "actorjobs_runs",
    metadata,
    Column("id", ShortText(36), primary_key=True),
    Column("namespace", ShortText(64), nullable=False),
    Column("tenant", ShortText(128), nullable=False, server_default=""),
    Column("job", ShortText(128), nullable=False),
    Column("version", Integer, nullable=False, server_default="1"),
    Column("queue", ShortText(100), nullable=False),
    Column("priority", SmallInteger, nullable=False),
    Column("max_attempts", Integer, nullable=False),
    Column("timeout", Double),
    Column("payload", JsonText, nullable=False),
    Column("constructor_args", JsonText),
    Column("retry", JsonText),
    Column("retention", Double),
    Column("tags", JsonText),
    Column("meta", JsonText),
    Column("script", LongText),
    Column("traceparent", ShortText(64)),
    Column("tracestate", LongText),
    Column("baggage", LongText),
    Column("parent", ShortText(36)),
    Column("batch", ShortText(44)),
    Column("replay_of", ShortText(36)),
    Column("replayed_as", ShortText(36)),
    Column("input_from", ShortText(36)),  # the run whose result went into the payload, as in a chain
    Column("deduplication_key", ShortText(255)),
    Column("idempotency_key", ShortText(255)),
    Column("fingerprint", ShortText(200)),
    Column("key_expires_at", UtcDateTime),
    Column("uniqueness_config", JsonText),
    Column("first_inserted_at", UtcDateTime),
    Column("inserted_at", UtcDateTime, nullable=False),
    # What changes comes last: PostgreSQL leaves the unchanged beginning of a row out of its write-ahead log.
    Column("checkpoint", JsonText),
    Column("seq", Integer, nullable=False, server_default="1"),
    Column("failures", Integer, nullable=False, server_default="0"),
    Column("lost_attempts", Integer, nullable=False, server_default="0"),
    Column("available_at", UtcDateTime, nullable=False),
    Column("expires_at", UtcDateTime),
    Column("unique_digest", ShortText(80)),
    Column("partition_key", ShortText(500), nullable=False, server_default=""),
    Column("attempt", Integer, nullable=False, server_default="0"),
    Column("claimed_at", UtcDateTime),
    Column("claimed_by", ShortText(64)),
    Column("state", ShortText(16), nullable=False),
    Column("attempted_at", UtcDateTime),
    Column("finished_at", UtcDateTime),
    Column("progress", JsonText),
    Column("progress_at", UtcDateTime),
    Column("cancel_requested_at", UtcDateTime),
    Column("reason", LongText),
    Column("error_group", ShortText(16)),
    Column("result", JsonText),
)


def _partial(name: str, *columns: str, where: str, unique: bool = False, fallback: Sequence[str] = ()) -> None:
    """Add a partial index on runs.

    A database without partial indexes uses the `fallback` columns, which include the
    columns of the condition.
    """
    info = {"where": where, "fallback": fallback or columns}
    Index(name, *(runs.c[column] for column in columns), unique=unique, info=info)


# Every run is written to four of these indexes: due, owned, ended and listed. The others hold only unusual runs.
_partial(
    "actorjobs_runs_due",
    *("namespace", "queue", "partition_key", "priority", "available_at"),
    where=WAITING_SQL,
    fallback=("namespace", "queue", "state", "partition_key", "priority", "available_at"),
)
_partial("actorjobs_runs_owned", "claimed_by", where=RUNNING_SQL, fallback=("claimed_by", "state"))
_partial(
    "actorjobs_runs_poison",
    *("namespace", "queue"),
    where=f"lost_attempts >= 2 AND {WAITING_SQL}",
    fallback=("namespace", "queue", "lost_attempts"),
)
_partial(
    "actorjobs_runs_expiring",
    *("namespace", "expires_at"),
    where=f"expires_at IS NOT NULL AND {WAITING_SQL}",
    fallback=("namespace", "state", "expires_at"),
)
# Without the members of batches, which are deleted with their batch.
_partial(
    "actorjobs_runs_ended",
    *("namespace", "retention", "state", "finished_at"),
    where="finished_at IS NOT NULL AND batch IS NULL",
    fallback=("namespace", "batch", "retention", "state", "finished_at"),
)
_partial("actorjobs_runs_listed", "namespace", "state", "id", "error_group", where=LISTED_SQL)
_partial("actorjobs_runs_parent", "parent", "id", where="parent IS NOT NULL")
# The newest first: on PostgreSQL, dead entries pile up at the side of the oldest.
Index(
    "actorjobs_runs_batch",
    *(runs.c.batch, runs.c.state, runs.c.id.desc()),
    info={"where": "batch IS NOT NULL", "fallback": ("batch", "state", "id")},
)
_partial(
    "actorjobs_runs_key",
    *("namespace", "idempotency_key", "tenant", "job"),
    where="idempotency_key IS NOT NULL",
    unique=True,
)
_partial(
    "actorjobs_runs_unique",
    *("namespace", "tenant", "job", "unique_digest"),
    where="unique_digest IS NOT NULL",
    unique=True,
)

# No foreign keys: a check per settled run would cost as much as the row. `delete_runs` deletes attempts with their run.
attempts = Table(
    "actorjobs_attempts",
    metadata,
    Column("run_id", ShortText(36), primary_key=True),
    Column("number", Integer, primary_key=True),
    Column("outcome", ShortText(16), nullable=False),
    Column("next_state", ShortText(16), nullable=False),
    Column("started_at", UtcDateTime),
    Column("ended_at", UtcDateTime, nullable=False),
    Column("worker", ShortText(64)),
    Column("actor", ShortText(160)),
    Column("error", LongText),
    Column("span_id", ShortText(16)),
    Column("trace_id", ShortText(32)),
)

steps = Table(
    "actorjobs_steps",
    metadata,
    Column("run_id", ShortText(36), primary_key=True),
    Column("name", ShortText(255), primary_key=True),
    Column("attempt", Integer, nullable=False),
    Column("result", LongText),
    Column("error", LongText),
    Column("key", ShortText(255)),
    Column("due_at", UtcDateTime),
    Column("at", UtcDateTime, nullable=False),
)
"""What a run has done, and what it waits for: that has neither result nor error. A message is the result of a wait. Its
`attempt` is `SENT`, and its `key` is the sender's."""

SENT = 2**31 - 1
"""No attempt is later, so none replaces a message."""

events = Table(
    "actorjobs_events",
    metadata,
    Column("id", Serial, primary_key=True, autoincrement=True),
    Column("run_id", ShortText(36), nullable=False),
    Column("at", UtcDateTime, nullable=False),
    Column("event", ShortText(32), nullable=False),
    Column("state", ShortText(16), nullable=False),
    Column("attempt", Integer, nullable=False),
    Column("detail", LongText),
    Index("actorjobs_events_run", "run_id", "id"),
)

dependencies = Table(
    "actorjobs_dependencies",
    metadata,
    Column("depends_on_id", ShortText(36), primary_key=True),
    Column("dependent_id", ShortText(36), primary_key=True),
    Column("input_fields", LongText),
    Index("actorjobs_dependencies_dependent", "dependent_id"),
)
"""Who waits for whom. A run waits for a run or a batch: these rows stay until it may start. A batch waits for its own
runs, which need no rows here, and for runs that were there before they were added to it."""

batches = Table(
    "actorjobs_batches",
    metadata,
    Column("id", ShortText(36), primary_key=True),
    Column("namespace", ShortText(64), nullable=False),
    Column("tenant", ShortText(128), nullable=False, server_default=""),
    Column("name", ShortText(128), nullable=False),
    Column("key", ShortText(255)),
    Column("parent", ShortText(36)),
    Column("state", ShortText(16), nullable=False),
    Column("then_calls", LongText),
    Column("catch_calls", LongText),
    Column("finally_calls", LongText),
    Column("finally_at", UtcDateTime),
    Column("held_until", UtcDateTime),
    Column("created_at", UtcDateTime, nullable=False),
    Column("sealed_at", UtcDateTime),
    Column("ended_at", UtcDateTime),
    Column("canceled_at", UtcDateTime),
    Column("deleted_done", Integer, nullable=False, server_default="0"),
    Column("deleted_failed", Integer, nullable=False, server_default="0"),
    Index("actorjobs_batches_key", "namespace", "key", "tenant", "name", unique=True),
    Index("actorjobs_batches_ended", "namespace", "state", "ended_at"),
    Index("actorjobs_batches_parent", "parent", "state"),
)
"""The `..._calls` are envelopes, from which the callbacks are made when they are due. Those of `then` and `catch` are
an empty list after that: they come once. `finally_` comes after each end: at `finally_at` after the last one. Until
`held_until` a batch takes no step, because many of its runs are being retried. `deleted_done` and `deleted_failed`
count the deleted runs that still belong to its progress."""

workers = Table(
    "actorjobs_workers",
    metadata,
    Column("id", ShortText(64), primary_key=True),
    Column("namespace", ShortText(64), nullable=False),
    Column("host", ShortText(255), nullable=False),
    Column("boot_id", ShortText(64), nullable=False),
    Column("pid", Integer, nullable=False),
    Column("lock_path", LongText),
    Column("started_at", UtcDateTime, nullable=False),
    Column("last_heartbeat_at", UtcDateTime, nullable=False),
    Column("died_at", UtcDateTime),
    Column("blocking_run_id", ShortText(36)),
    Column("loop_lag", Double, nullable=False, server_default=text("0")),
    Column("schedules", ShortText(16)),
    Column("queues", LongText),
    Column("metadata", LongText),
    Index("actorjobs_workers_namespace", "namespace", "started_at"),
)
"""Two columns repeat parts of `metadata` for searches: `schedules` is the digest of its release, and `queues` has their
names with a space before and after each."""

queues = Table(
    "actorjobs_queues",
    metadata,
    Column("namespace", ShortText(64), primary_key=True),
    Column("name", ShortText(100), primary_key=True),
    Column("is_paused", Flag, nullable=False, server_default=text("false")),
    Column("concurrency", Integer),
    Column("reason", LongText),
)

schedules = Table(
    "actorjobs_schedules",
    metadata,
    Column("namespace", ShortText(64), primary_key=True),
    Column("name", ShortText(128), primary_key=True),
    Column("timing", LongText, nullable=False),
    Column("envelope", LongText, nullable=False),
    Column("is_declared", Flag, nullable=False),
    Column("schedules_digest", ShortText(16)),
    Column("previous_digests", LongText),
    Column("next_at", UtcDateTime, nullable=False),
    Column("due_at", UtcDateTime),
    Column("reason", LongText),
    Column("last_tick_at", UtcDateTime),
    Column("last_run", ShortText(36)),
    Column("missed", Integer, nullable=False, server_default="0"),
    Column("last_error", LongText),
    Index("actorjobs_schedules_due", "namespace", "due_at"),
)
"""A `release` is a digest of all schedules that an application declares. The row has that of the one that it follows,
and of those before. `next_at` is the nominal time of the next tick. `due_at` is when a worker has to look at it: later
if the tick must wait, and NULL while the schedule is paused."""

_COUNTED = (
    "succeeded",
    "failed",
    "dead_lettered",
    *(f"within_{number}" for number in range(len(DURATION_BUCKETS) + 1)),
)

statistics = Table(
    "actorjobs_statistics",
    metadata,
    Column("namespace", ShortText(64), primary_key=True),
    Column("span", Integer, primary_key=True),
    Column("at", UtcDateTime, primary_key=True),
    Column("queue", ShortText(100), primary_key=True),
    Column("job", ShortText(128), primary_key=True),
    *(Column(name, BigInteger, nullable=False, server_default="0") for name in _COUNTED),
)
"""How many attempts ended in a minute or an hour, whose seconds are `span`. `within_3` counts the attempts that took at
most `DURATION_BUCKETS[3]` seconds, but longer than the step before."""

backlog = Table(
    "actorjobs_backlog",
    metadata,
    Column("namespace", ShortText(64), primary_key=True),
    Column("at", UtcDateTime, primary_key=True),
    Column("queue", ShortText(100), primary_key=True),
    Column("waiting", BigInteger, nullable=False),
)
"""How many runs were due in a queue, once a minute. Queues where none was due have no row."""

limit_settings = Table(
    "actorjobs_limit_settings",
    metadata,
    Column("namespace", ShortText(64), primary_key=True),
    Column("name", ShortText(128), primary_key=True),
    Column("rule", LongText, nullable=False),
    Column("reason", LongText),
)
"""What operators have set for the keys of limits. `name` is a key, or the name that many keys share."""

limit_keys = Table(
    "actorjobs_limit_keys",
    metadata,
    Column("name", ShortText(128), primary_key=True),  # first, because many names are looked up at once
    Column("namespace", ShortText(64), primary_key=True),
    Column("state", LongText),
    Column("used_at", UtcDateTime, nullable=False),
)
"""One row for each key of a limit. Who claims runs with this key locks it. `state` has the last starts for a rate, and
the last attempts for a breaker. How many runs of a key work at once is counted in the runs themselves."""

audit_log = Table(
    "actorjobs_audit_log",
    metadata,
    Column("id", Serial, primary_key=True, autoincrement=True),
    Column("namespace", ShortText(64), nullable=False),
    Column("at", UtcDateTime, nullable=False),
    Column("principal", ShortText(128), nullable=False),
    Column("via", ShortText(16), nullable=False),
    Column("action", ShortText(32), nullable=False),
    Column("target", LongText, nullable=False),
    Column("runs", Integer),
    Column("reason", LongText),
    Column("tenant", ShortText(128)),
    Index("actorjobs_audit_log_namespace", "namespace", "id"),
    Index("actorjobs_audit_log_at", "namespace", "at"),
    Index("actorjobs_audit_log_action", "namespace", "action", "id"),
)
"""The audit trail. No row is updated, except to erase a person from it."""

operations = Table(
    "actorjobs_operations",
    metadata,
    Column("id", Serial, primary_key=True, autoincrement=True),
    Column("namespace", ShortText(64), nullable=False),
    Column("action", ShortText(32), nullable=False),
    Column("target", LongText, nullable=False),
    Column("scope", LongText, nullable=False),
    Column("runs", Integer),
    Column("processed", Integer, nullable=False, server_default="0"),
    Column("total", Integer, nullable=False, server_default="0"),
    Column("skipped", Integer, nullable=False, server_default="0"),
    Column("failed", LongText),
    Column("error", LongText),
    Column("stopped_by", ShortText(128)),
    Column("seen_at", UtcDateTime, nullable=False),
    Column("ended_at", UtcDateTime),
    Index("actorjobs_operations_seen", "namespace", "seen_at"),
)
"""Changes of many runs in the dashboard. The process that works on one writes how far it is, at `seen_at`, and reads
whether somebody wants to stop it."""

sessions = Table(
    "actorjobs_sessions",
    metadata,
    Column("digest", ShortText(64), primary_key=True),
    Column("namespace", ShortText(64), nullable=False),
    Column("name", ShortText(128), nullable=False),
    Column("token_mac", ShortText(64), nullable=False),
    Column("ends_at", UtcDateTime, nullable=False),
)
"""Who is signed in to the dashboard. `digest` is that of the cookie, and `proof` is made of the cookie and the token.
So who reads or writes this table can neither use a session nor make one."""

identity = Table(
    "actorjobs_identity",
    metadata,
    Column("id", ShortText(36), primary_key=True),
    Column("oldest_compatible", ShortText(16)),
)
"""One row, by which a store recognizes its database in a transaction of the application, with `OLDEST_COMPATIBLE`."""
