"""Create the initial tables."""

# Alembic logs the docstring above. A released migration never changes, so this module
# imports nothing from actorjobs. See docs/dev/compatibility.md.
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple
from uuid import uuid4

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.schema import CreateIndex, CreateTable
from sqlalchemy.types import TypeEngine, UserDefinedType

revision = "20270102"
down_revision = None
branch_labels = None
depends_on = None


def upgrade(op: Operations) -> None:
    """Create the tables, their indexes, and the database's ID.

    On MySQL and MariaDB, each DDL statement commits implicitly. Existing objects are
    skipped, so that an interrupted migration can be run again.
    """
    dialect = op.get_context().dialect
    types = _TYPES[dialect.name](dialect)
    for name, columns in _define_tables(types).items():
        table = sa.Table(name, sa.MetaData(), *columns, **types.table_options)
        if op.get_context().as_sql or not sa.inspect(op.get_bind()).has_table(name):
            op.execute(CreateTable(table))
        _create_indexes(op, table, partial=types.has_partial_indexes)
    _add_identity(op)
    if dialect.name == "postgresql":
        for statement in _POSTGRES_TUNING:
            op.execute(statement)


def _create_indexes(op: Operations, table: sa.Table, *, partial: bool) -> None:
    context = op.get_context()
    existing = [] if context.as_sql else [index["name"] for index in sa.inspect(op.get_bind()).get_indexes(table.name)]
    for index in _INDEXES.get(table.name, ()):
        if index.name in existing:
            continue
        names = index.columns if partial else index.on_mysql or index.columns
        columns = [table.c[name[1:]].desc() if name.startswith("-") else table.c[name] for name in names.split()]
        options: dict[str, Any] = {}
        if partial and index.where:
            options[f"{context.dialect.name}_where"] = sa.text(index.where)
        op.execute(CreateIndex(sa.Index(index.name, *columns, unique=index.unique, **options)))


def _add_identity(op: Operations) -> None:
    identity = sa.table("actorjobs_identity", sa.column("id", sa.String), sa.column("oldest_compatible", sa.String))
    if op.get_context().as_sql or op.get_bind().execute(sa.select(identity.c.id)).first() is None:
        op.execute(sa.insert(identity).values(id=str(uuid4())))
    op.execute(sa.update(identity).values(oldest_compatible=revision))


class _Blob(UserDefinedType[bytes]):
    """A SQLite blob of a fixed size.

    Without the constraint, SQLite would accept an ID as text, and never find it again.
    """

    cache_ok = True

    def __init__(self, size: int) -> None:
        self.size = size

    def get_col_spec(self, **options: Any) -> str:
        name = options["type_expression"].name
        return f"BLOB CHECK ({name} IS NULL OR (typeof({name}) = 'blob' AND length({name}) = {self.size}))"


@dataclass(frozen=True)
class _Types:
    """The column types and table options of one database."""

    string: Callable[[int], TypeEngine[Any]]
    binary: Callable[[int], TypeEngine[Any]]
    text: TypeEngine[Any]
    uuid: TypeEngine[Any]
    timestamp: TypeEngine[Any]
    serial: TypeEngine[Any]
    table_options: dict[str, Any]
    has_partial_indexes: bool = True


def _sqlite_types(_dialect: sa.Dialect) -> _Types:
    return _Types(
        string=sa.String,
        binary=_Blob,
        text=sa.Text(),
        uuid=_Blob(16),
        timestamp=sa.BigInteger(),
        serial=sa.Integer(),
        table_options={},
    )


def _postgres_types(_dialect: sa.Dialect) -> _Types:
    from sqlalchemy.dialects import postgresql

    return _Types(
        string=lambda length: postgresql.VARCHAR(length, collation="C"),
        binary=lambda _size: postgresql.BYTEA(),
        text=sa.Text(),
        uuid=postgresql.UUID(),
        timestamp=postgresql.TIMESTAMP(timezone=True),
        serial=sa.BigInteger(),
        table_options={},
    )


def _mysql_types(dialect: sa.Dialect) -> _Types:
    from sqlalchemy.dialects import mysql

    collation = "utf8mb4_nopad_bin" if getattr(dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    options = {"engine": "InnoDB", "charset": "utf8mb4", "row_format": "DYNAMIC"}
    return _Types(
        string=lambda length: mysql.VARCHAR(length, charset="utf8mb4", collation=collation),
        binary=sa.BINARY,
        text=mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"),
        uuid=sa.BINARY(16),
        timestamp=mysql.DATETIME(fsp=6),
        serial=sa.BigInteger(),
        table_options={f"{dialect.name}_{name}": value for name, value in options.items()},
        has_partial_indexes=False,
    )


_TYPES = {"sqlite": _sqlite_types, "postgresql": _postgres_types, "mysql": _mysql_types, "mariadb": _mysql_types}


def _define_tables(types: _Types) -> dict[str, list[sa.Column[Any]]]:
    return {
        "actorjobs_aliases": [
            sa.Column("id", types.uuid, primary_key=True),
            sa.Column("run_id", types.uuid, nullable=False),
        ],
        "actorjobs_attempts": [
            sa.Column("run_id", types.uuid, primary_key=True),
            sa.Column("number", sa.Integer, primary_key=True),
            sa.Column("outcome", types.string(16), nullable=False),
            sa.Column("next_state", types.string(16), nullable=False),
            sa.Column("started_at", types.timestamp),
            sa.Column("ended_at", types.timestamp, nullable=False),
            sa.Column("worker", types.string(64)),
            sa.Column("actor", types.string(160)),
            sa.Column("error", types.text),
            sa.Column("span_id", types.binary(8)),
            sa.Column("trace_id", types.binary(16)),
            sa.Column("log", types.text),
        ],
        "actorjobs_audit_log": [
            sa.Column("id", types.serial, primary_key=True, autoincrement=True),
            sa.Column("namespace", types.string(64), nullable=False),
            sa.Column("at", types.timestamp, nullable=False),
            sa.Column("principal", types.string(128), nullable=False),
            sa.Column("via", types.string(16), nullable=False),
            sa.Column("action", types.string(32), nullable=False),
            sa.Column("target", types.text, nullable=False),
            sa.Column("runs", sa.Integer),
            sa.Column("reason", types.text),
            sa.Column("tenant", types.string(128)),
        ],
        "actorjobs_backlog": [
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("at", types.timestamp, primary_key=True),
            sa.Column("queue", types.string(100), primary_key=True),
            sa.Column("waiting", sa.BigInteger, nullable=False),
        ],
        "actorjobs_batches": [
            sa.Column("id", types.uuid, primary_key=True),
            sa.Column("namespace", types.string(64), nullable=False),
            sa.Column("tenant", types.string(128), nullable=False, server_default=""),
            sa.Column("name", types.string(128), nullable=False),
            sa.Column("key", types.string(255)),
            sa.Column("filler_id", types.uuid),
            sa.Column("parent", types.uuid),
            sa.Column("state", types.string(16), nullable=False),
            sa.Column("then_calls", types.text),
            sa.Column("catch_calls", types.text),
            sa.Column("finally_calls", types.text),
            sa.Column("finally_at", types.timestamp),
            sa.Column("held_until", types.timestamp),
            sa.Column("created_at", types.timestamp, nullable=False),
            sa.Column("sealed_at", types.timestamp),
            sa.Column("ended_at", types.timestamp),
            sa.Column("canceled_at", types.timestamp),
            sa.Column("deleted_done", sa.Integer, nullable=False, server_default="0"),
            sa.Column("deleted_failed", sa.Integer, nullable=False, server_default="0"),
            sa.Column("has_lost_run", sa.Boolean),
        ],
        "actorjobs_dependencies": [
            sa.Column("depends_on_id", types.uuid, primary_key=True),
            sa.Column("dependent_id", types.uuid, primary_key=True),
            sa.Column("input_fields", types.text),
            sa.Column("source_version", sa.Integer),
        ],
        "actorjobs_events": [
            sa.Column("id", types.serial, primary_key=True, autoincrement=True),
            sa.Column("run_id", types.uuid, nullable=False),
            sa.Column("at", types.timestamp, nullable=False),
            sa.Column("event", types.string(32), nullable=False),
            sa.Column("state", types.string(16), nullable=False),
            sa.Column("attempt", sa.Integer, nullable=False),
            sa.Column("detail", types.text),
        ],
        "actorjobs_identity": [
            sa.Column("id", types.string(36), primary_key=True),
            sa.Column("oldest_compatible", types.string(16)),
        ],
        "actorjobs_jobs": [
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("name", types.string(128), primary_key=True),
            sa.Column("script", types.text, nullable=False),
            sa.Column("history", types.text),
        ],
        "actorjobs_limit_keys": [
            sa.Column("name", types.string(128), primary_key=True),
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("state", types.text),
            sa.Column("used_at", types.timestamp, nullable=False),
        ],
        "actorjobs_limit_settings": [
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("name", types.string(128), primary_key=True),
            sa.Column("rule", types.text, nullable=False),
            sa.Column("reason", types.text),
        ],
        "actorjobs_messages": [
            sa.Column("id", types.uuid, primary_key=True),
            sa.Column("namespace", types.string(64), nullable=False),
            sa.Column("recipient_id", types.uuid, nullable=False),
            sa.Column("tenant", types.string(128), nullable=False, server_default=""),
            sa.Column("job", types.string(128), nullable=False),
            sa.Column("run_key", types.string(255)),
            sa.Column("name", types.string(100), nullable=False),
            sa.Column("state", types.string(16), nullable=False),
            sa.Column("value", types.text, nullable=False),
            sa.Column("hidden_fields", types.text),
            sa.Column("key", types.string(255)),
            sa.Column("sender", types.string(128)),
            sa.Column("sent_at", types.timestamp, nullable=False),
            sa.Column("expires_at", types.timestamp),
            sa.Column("received_by", types.string(255)),
            sa.Column("reason", types.text),
        ],
        "actorjobs_operations": [
            sa.Column("id", types.serial, primary_key=True, autoincrement=True),
            sa.Column("namespace", types.string(64), nullable=False),
            sa.Column("action", types.string(32), nullable=False),
            sa.Column("target", types.text, nullable=False),
            sa.Column("scope", types.text, nullable=False),
            sa.Column("runs", sa.Integer),
            sa.Column("processed", sa.Integer, nullable=False, server_default="0"),
            sa.Column("total", sa.Integer, nullable=False, server_default="0"),
            sa.Column("skipped", sa.Integer, nullable=False, server_default="0"),
            sa.Column("failed", types.text),
            sa.Column("notes", types.text),
            sa.Column("error", types.text),
            sa.Column("stopped_by", types.string(128)),
            sa.Column("seen_at", types.timestamp, nullable=False),
            sa.Column("ended_at", types.timestamp),
        ],
        "actorjobs_queues": [
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("name", types.string(100), primary_key=True),
            sa.Column("is_paused", sa.Boolean, nullable=False, server_default=sa.text("false")),
            sa.Column("concurrency", sa.Integer),
            sa.Column("reason", types.text),
            sa.Column("reconciler", types.string(36)),
            sa.Column("reconciler_expires_at", types.timestamp),
        ],
        "actorjobs_runs": [
            sa.Column("id", types.uuid, primary_key=True),
            sa.Column("namespace", types.string(64), nullable=False),
            sa.Column("tenant", types.string(128), nullable=False, server_default=""),
            sa.Column("job", types.string(128), nullable=False),
            sa.Column("version", sa.Integer, nullable=False, server_default="1"),
            sa.Column("queue", types.string(100), nullable=False),
            sa.Column("priority", sa.SmallInteger, nullable=False),
            sa.Column("max_attempts", sa.Integer, nullable=False),
            sa.Column("timeout", sa.Double),
            sa.Column("payload", types.text, nullable=False),
            sa.Column("unset_fields", types.text),
            sa.Column("constructor_args", types.text),
            sa.Column("retry", types.text),
            sa.Column("retention", sa.Double),
            sa.Column("tags", types.text),
            sa.Column("meta", types.text),
            sa.Column("traceparent", types.binary(26)),
            sa.Column("tracestate", types.text),
            sa.Column("baggage", types.text),
            sa.Column("parent", types.uuid),
            sa.Column("batch", types.string(44)),
            sa.Column("replay_of", types.uuid),
            sa.Column("replayed_as", types.uuid),
            sa.Column("input_from", types.uuid),
            sa.Column("work_key", types.string(255)),
            sa.Column("idempotency_key", types.string(255)),
            sa.Column("fingerprint", types.string(200)),
            sa.Column("kept_until", types.timestamp),
            sa.Column("uniqueness_config", types.text),
            sa.Column("latest_key", types.string(36)),
            sa.Column("first_inserted_at", types.timestamp),
            sa.Column("inserted_at", types.timestamp, nullable=False),
            sa.Column("insert_seq", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("order_key", types.string(132)),
            sa.Column("has_stream", sa.Boolean),
            sa.Column("checkpoint", types.text),
            sa.Column("seq", sa.Integer, nullable=False, server_default="1"),
            sa.Column("failures", sa.Integer, nullable=False, server_default="0"),
            sa.Column("lost_attempts", sa.Integer, nullable=False, server_default="0"),
            sa.Column("available_at", types.timestamp, nullable=False),
            sa.Column("expires_at", types.timestamp),
            sa.Column("unique_digest", types.string(80)),
            sa.Column("order_rank", sa.SmallInteger),
            sa.Column("partition_key", types.string(500), nullable=False, server_default=""),
            sa.Column("attempt", sa.Integer, nullable=False, server_default="0"),
            sa.Column("claimed_at", types.timestamp),
            sa.Column("claimed_by", types.string(64)),
            sa.Column("state", types.string(16), nullable=False),
            sa.Column("attempted_at", types.timestamp),
            sa.Column("finished_at", types.timestamp),
            sa.Column("progress", types.text),
            sa.Column("progress_at", types.timestamp),
            sa.Column("cancel_requested_at", types.timestamp),
            sa.Column("cancel_forced_at", types.timestamp),
            sa.Column("generation", sa.Integer, nullable=False, server_default="1"),
            sa.Column("continued_at", types.timestamp),
            sa.Column("reason", types.text),
            sa.Column("error_group", types.string(16)),
            sa.Column("actor", types.string(160)),
            sa.Column("span_id", types.binary(8)),
            sa.Column("trace_id", types.binary(16)),
            sa.Column("result", types.text),
            sa.Column("started_attempt", sa.Integer, nullable=False, server_default="0"),
            sa.Column("forgiven_losses", sa.Integer, nullable=False, server_default="0"),
            sa.Column("order_at", types.timestamp),
            sa.Column("order_inserted_at", types.timestamp),
            sa.Column("result_version", sa.Integer),
            sa.Column("first_payload", types.text),
            sa.Column("first_version", sa.Integer),
            sa.Column("root_traceparent", types.binary(26)),
            sa.Column("attempt_timeout", sa.Double),
            sa.Column("expires_in", sa.Double),
            sa.Column("canceled_with", types.uuid),
            sa.Column("is_intermediate", sa.Boolean),
            sa.Column("costs", types.string(120)),
            sa.Column("abandoned_on", types.string(16)),
            sa.Column("is_overtaken", sa.Boolean),
            sa.Column("is_shared", sa.Boolean),
        ],
        "actorjobs_schedules": [
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("name", types.string(128), primary_key=True),
            sa.Column("timing", types.text, nullable=False),
            sa.Column("envelope", types.text, nullable=False),
            sa.Column("is_declared", sa.Boolean, nullable=False),
            sa.Column("schedules_digest", types.string(16)),
            sa.Column("previous_digests", types.text),
            sa.Column("next_at", types.timestamp, nullable=False),
            sa.Column("due_at", types.timestamp),
            sa.Column("reason", types.text),
            sa.Column("last_tick_at", types.timestamp),
            sa.Column("last_run", types.uuid),
            sa.Column("missed", sa.Integer, nullable=False, server_default="0"),
            sa.Column("last_error", types.text),
            sa.Column("state", types.string(16), nullable=False, server_default="active"),
        ],
        "actorjobs_sessions": [
            sa.Column("digest", types.string(64), primary_key=True),
            sa.Column("namespace", types.string(64), nullable=False),
            sa.Column("name", types.string(128), nullable=False),
            sa.Column("token_mac", types.string(64), nullable=False),
            sa.Column("ends_at", types.timestamp, nullable=False),
        ],
        "actorjobs_statistics": [
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("span", sa.Integer, primary_key=True),
            sa.Column("at", types.timestamp, primary_key=True),
            sa.Column("queue", types.string(100), primary_key=True),
            sa.Column("job", types.string(128), primary_key=True),
            sa.Column("succeeded", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("failed", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("dead_lettered", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_0", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_1", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_2", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_3", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_4", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_5", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_6", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_7", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_8", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_9", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_10", sa.BigInteger, nullable=False, server_default="0"),
            sa.Column("within_11", sa.BigInteger, nullable=False, server_default="0"),
        ],
        "actorjobs_steps": [
            sa.Column("run_id", types.uuid, primary_key=True),
            sa.Column("name", types.string(255), primary_key=True),
            sa.Column("kind", types.string(16), nullable=False),
            sa.Column("state", types.string(16), nullable=False),
            sa.Column("seq", sa.Integer, nullable=False),
            sa.Column("branch", types.text, nullable=False),
            sa.Column("attempt", sa.Integer, nullable=False),
            sa.Column("failures", sa.Integer, nullable=False),
            sa.Column("result", types.text),
            sa.Column("error", types.text),
            sa.Column("checkpoint", types.text),
            sa.Column("hidden_fields", types.text),
            sa.Column("source", types.string(100)),
            sa.Column("other_run", types.uuid),
            sa.Column("due_at", types.timestamp),
            sa.Column("started_at", types.timestamp),
            sa.Column("at", types.timestamp, nullable=False),
            sa.Column("role", types.string(16)),
            sa.Column("is_shielded", sa.Boolean),
        ],
        "actorjobs_streams": [
            sa.Column("run_id", types.uuid, primary_key=True),
            sa.Column("last_id", sa.Integer, primary_key=True),
            sa.Column("seq", sa.Integer, primary_key=True),
            sa.Column("generation", sa.Integer, nullable=False),
            sa.Column("value", types.text, nullable=False),
        ],
        "actorjobs_waits": [
            sa.Column("run_id", types.uuid, primary_key=True),
            sa.Column("name", types.string(255), primary_key=True),
            sa.Column("source", types.string(100), primary_key=True),
            sa.Column("awaited_id", types.uuid),
            sa.Column("state", types.string(16), nullable=False),
        ],
        "actorjobs_workers": [
            sa.Column("id", types.string(64), primary_key=True),
            sa.Column("namespace", types.string(64), nullable=False),
            sa.Column("host", types.string(255), nullable=False),
            sa.Column("boot_id", types.string(64), nullable=False),
            sa.Column("pid", sa.Integer, nullable=False),
            sa.Column("lock_path", types.text),
            sa.Column("started_at", types.timestamp, nullable=False),
            sa.Column("last_heartbeat_at", types.timestamp, nullable=False),
            sa.Column("died_at", types.timestamp),
            sa.Column("blocking_run_id", types.uuid),
            sa.Column("loop_lag", sa.Double, nullable=False, server_default=sa.text("0")),
            sa.Column("lease", sa.Double, nullable=False, server_default=sa.text("15")),
            sa.Column("is_draining", sa.Boolean, nullable=False, server_default=sa.text("false")),
            sa.Column("schedules", types.string(16)),
            sa.Column("queues", types.text),
            sa.Column("metadata", types.text),
        ],
    }


class _Index(NamedTuple):
    name: str
    columns: str
    """The column names, separated by spaces. A leading `-` means descending order."""
    where: str = ""
    on_mysql: str = ""
    """The columns on MySQL and MariaDB, which have no partial indexes, if they differ."""
    unique: bool = False


_INDEXES = {
    "actorjobs_aliases": [
        _Index("actorjobs_aliases_run", "run_id"),
    ],
    "actorjobs_audit_log": [
        _Index("actorjobs_audit_log_action", "namespace action id"),
        _Index("actorjobs_audit_log_at", "namespace at"),
        _Index("actorjobs_audit_log_namespace", "namespace id"),
    ],
    "actorjobs_batches": [
        _Index("actorjobs_batches_ended", "namespace state ended_at"),
        _Index("actorjobs_batches_key", "namespace key tenant name", unique=True),
        _Index("actorjobs_batches_parent", "parent state"),
    ],
    "actorjobs_dependencies": [
        _Index("actorjobs_dependencies_dependent", "dependent_id"),
    ],
    "actorjobs_events": [
        _Index("actorjobs_events_run", "run_id id"),
    ],
    "actorjobs_messages": [
        _Index("actorjobs_messages_expires_at", "namespace expires_at", where="expires_at IS NOT NULL"),
        _Index("actorjobs_messages_inbox", "recipient_id state name sent_at id"),
        _Index("actorjobs_messages_key", "recipient_id key", where='"key" IS NOT NULL'),
        _Index("actorjobs_messages_run_key", "run_key", where="run_key IS NOT NULL"),
    ],
    "actorjobs_operations": [
        _Index("actorjobs_operations_seen", "namespace seen_at"),
    ],
    "actorjobs_runs": [
        _Index("actorjobs_runs_batch", "batch state -id", where="batch IS NOT NULL", on_mysql="batch state id"),
        _Index(
            "actorjobs_runs_due",
            "namespace queue partition_key priority available_at inserted_at insert_seq",
            where="state IN ('scheduled', 'queued', 'retrying')",
            on_mysql="namespace queue state partition_key priority available_at inserted_at insert_seq",
        ),
        _Index(
            "actorjobs_runs_ended",
            "namespace retention state finished_at",
            where="finished_at IS NOT NULL AND batch IS NULL",
            on_mysql="namespace batch retention state finished_at",
        ),
        _Index(
            "actorjobs_runs_expiring",
            "namespace expires_at",
            where="expires_at IS NOT NULL AND state IN ('scheduled', 'queued', 'retrying')",
            on_mysql="namespace state expires_at",
        ),
        _Index(
            "actorjobs_runs_key",
            "namespace idempotency_key tenant job",
            where="idempotency_key IS NOT NULL",
            unique=True,
        ),
        _Index("actorjobs_runs_latest", "latest_key inserted_at", where="latest_key IS NOT NULL"),
        _Index(
            "actorjobs_runs_listed",
            "namespace state id error_group",
            where="state NOT IN ('queued', 'running', 'succeeded')",
        ),
        _Index(
            "actorjobs_runs_order",
            "namespace order_key order_rank available_at inserted_at insert_seq id",
            where="order_key IS NOT NULL AND finished_at IS NULL",
            on_mysql="namespace order_key finished_at order_rank available_at inserted_at insert_seq id",
        ),
        _Index("actorjobs_runs_owned", "claimed_by", where="state = 'running'", on_mysql="claimed_by state"),
        _Index("actorjobs_runs_parent", "parent id", where="parent IS NOT NULL"),
        _Index(
            "actorjobs_runs_poison",
            "namespace queue",
            where="lost_attempts >= 2 AND state IN ('scheduled', 'queued', 'retrying')",
            on_mysql="namespace queue lost_attempts",
        ),
        _Index(
            "actorjobs_runs_unique",
            "namespace tenant job unique_digest",
            where="unique_digest IS NOT NULL",
            unique=True,
        ),
        _Index(
            "actorjobs_runs_position",
            "namespace order_rank order_key order_at order_inserted_at insert_seq id",
            where="order_key IS NOT NULL AND order_at IS NOT NULL",
        ),
        _Index("actorjobs_runs_tenant", "tenant id", where="tenant <> ''"),
    ],
    "actorjobs_schedules": [
        _Index("actorjobs_schedules_due", "namespace due_at"),
    ],
    "actorjobs_waits": [
        _Index("actorjobs_waits_awaited", "awaited_id", where="awaited_id IS NOT NULL"),
        _Index("actorjobs_waits_state", "state"),
    ],
    "actorjobs_workers": [
        _Index("actorjobs_workers_namespace", "namespace started_at"),
    ],
}

# lz4 compresses large values several times faster than the default, pglz. It needs
# PostgreSQL 14, and is a build option.
_USE_LZ4 = """DO $$ BEGIN
  IF EXISTS (SELECT FROM pg_settings WHERE name = 'default_toast_compression' AND 'lz4' = ANY (enumvals)) THEN
    EXECUTE 'ALTER TABLE actorjobs_runs ALTER payload SET COMPRESSION lz4, ALTER result SET COMPRESSION lz4,
      ALTER checkpoint SET COMPRESSION lz4';
    EXECUTE 'ALTER TABLE actorjobs_steps ALTER result SET COMPRESSION lz4, ALTER checkpoint SET COMPRESSION lz4';
    EXECUTE 'ALTER TABLE actorjobs_messages ALTER value SET COMPRESSION lz4';
  END IF;
END $$"""

_POSTGRES_TUNING = (
    # A run is updated twice. Both updates change its state, which partial indexes
    # depend on, so neither is a HOT update. Free space at least keeps the new row
    # version on the same page.
    "ALTER TABLE actorjobs_runs SET (fillfactor = 70)",
    # By default, autovacuum waits until 20% of the rows are dead, which is too many
    # in a table of millions.
    "ALTER TABLE actorjobs_runs SET (autovacuum_vacuum_scale_factor = 0.05)",
    "ALTER TABLE actorjobs_attempts SET (autovacuum_vacuum_scale_factor = 0.05)",
    _USE_LZ4,
)
