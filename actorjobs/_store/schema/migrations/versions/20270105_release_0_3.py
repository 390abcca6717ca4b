"""Upgrade both formats of release 0.2.0."""

# Alembic logs the docstring above. A released migration never changes, so this module
# imports nothing from actorjobs. See docs/dev/compatibility.md.
#
# Two formats have revision 20270102, and only their columns tell them apart. The first
# build of 0.2.0 had `deduplication_key`, `key_expires_at`, and `key_taken_by`. The
# initial migration creates the second format.
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.types import TypeEngine, UserDefinedType

revision = "20270105"
down_revision = "20270102"
branch_labels = None
depends_on = None

_RUNS = "actorjobs_runs"


def upgrade(op: Operations) -> None:
    """Add the new tables and columns, and convert the first format to the second.

    On MySQL and MariaDB, each DDL statement commits implicitly. Finished steps are
    skipped, so that an interrupted migration can be run again.

    `oldest_compatible` stays as it is, because processes of the second format keep
    working. Those of the first format don't start, because their columns are missing.
    """
    context = op.get_context()
    types = _TYPES[context.dialect.name](context.dialect)
    if context.as_sql:
        _refuse_first_format(op)

    for table, columns in _define_new_tables(types).items():
        if context.as_sql or not _has_table(op, table):
            op.create_table(table, *columns, **types.table_options)
    for table, columns in _define_new_columns(types).items():
        for column in columns:
            if context.as_sql or not _has_column(op, table, column.name):
                op.add_column(table, column)
    if not context.as_sql:
        _convert_first_format(op, types)


def downgrade(op: Operations) -> None:
    """Remove the new tables and columns, which leaves the second format."""
    dialect = op.get_context().dialect
    types = _TYPES[dialect.name](dialect)
    for table, columns in _define_new_columns(types).items():
        for column in columns:
            if _has_column(op, table, column.name):
                op.drop_column(table, column.name)
    for table in _define_new_tables(types):
        if _has_table(op, table):
            op.drop_table(table)


def _define_new_tables(types: "_Types") -> dict[str, list[sa.Column[Any]]]:
    """Return the columns of each new table, by the table's name."""
    return {
        "actorjobs_encryption": [
            sa.Column("namespace", types.string(64), primary_key=True),
            sa.Column("id", types.string(36), primary_key=True),
        ],
    }


def _define_new_columns(types: "_Types") -> dict[str, list[sa.Column[Any]]]:
    """Return the new, nullable columns of each existing table, by the table's name."""
    return {
        _RUNS: [
            sa.Column("result_details", types.text),
            sa.Column("is_key_taken", sa.Boolean),
            sa.Column("is_out_of_order", sa.Boolean),
        ],
        "actorjobs_steps": [sa.Column("result_details", types.text)],
        "actorjobs_messages": [sa.Column("value_details", types.text)],
    }


def _has_table(op: Operations, table: str) -> bool:
    return sa.inspect(op.get_bind()).has_table(table)


def _has_column(op: Operations, table: str, name: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(table))


def _refuse_first_format(op: Operations) -> None:
    """Make a script, which can't inspect the database, fail before it marks the first format as upgraded."""
    op.get_context().impl.static_output(
        "-- The next statement changes nothing. It fails on a store from the first build of 0.2.0,\n"
        "-- which this script cannot convert. In that case, stop and run `actorjobs db upgrade`."
    )
    op.execute("UPDATE actorjobs_runs SET work_key = NULL WHERE 1 = 0")


def _convert_first_format(op: Operations, types: "_Types") -> None:
    """Rename two columns, convert the rows, and drop `key_taken_by`.

    The order matters on MySQL and MariaDB. Once the columns are renamed, a process of the
    first format that is still running can no longer claim runs or take expired keys. The
    rows are converted for as long as `key_taken_by` exists, so each conversion must be
    repeatable.
    """
    for old, new in (("deduplication_key", "work_key"), ("key_expires_at", "kept_until")):
        if _has_column(op, _RUNS, old):
            op.execute(f"ALTER TABLE {_RUNS} RENAME COLUMN {old} TO {new}")
    if not _has_column(op, _RUNS, "key_taken_by"):
        return
    connection = op.get_bind()
    _release_expired_keys(connection, types.now)
    _record_batches_as_sources(connection)
    _record_parents_as_sources(connection)
    _keep_obsolete(connection)
    op.drop_column(_RUNS, "key_taken_by")


def _release_expired_keys(connection: sa.Connection, now: str) -> None:
    """Keep the expired idempotency keys of succeeded runs from becoming valid again.

    A failed run keeps its key, so that the next dispatch supersedes it.
    """
    release = f"UPDATE actorjobs_runs SET idempotency_key = NULL WHERE state = 'succeeded' AND kept_until <= {now}"
    connection.execute(sa.text(release))


_WAS_CANCELED = "({0}.state = 'canceled' OR {0}.cancel_requested_at IS NOT NULL)"
_CANCELED_AT = "coalesce({0}.cancel_requested_at, {0}.finished_at)"


def _record_batches_as_sources(connection: sa.Connection) -> None:
    """Set `canceled_with` for the runs that were canceled with their batch, so that its retry restores them.

    The first format recorded only dependencies there, so the times are the only evidence.
    The members of a nested batch record the outermost batch that was canceled with it.
    """
    query = sa.text("SELECT id, parent, canceled_at FROM actorjobs_batches WHERE canceled_at IS NOT NULL")
    canceled = {batch.id: batch for batch in connection.execute(query)}
    record = sa.text(f"""UPDATE actorjobs_runs SET canceled_with = :source
        WHERE batch IN (:members, :callbacks) AND canceled_with IS NULL AND {_WAS_CANCELED.format(_RUNS)}
          AND {_CANCELED_AT.format(_RUNS)} >= (SELECT canceled_at FROM actorjobs_batches WHERE id = :id)""")
    for batch in canceled.values():
        source = batch
        while source.parent in canceled and canceled[source.parent].canceled_at <= source.canceled_at:
            source = canceled[source.parent]
        members = str(UUID(bytes=batch.id) if isinstance(batch.id, bytes) else batch.id)
        values = {"source": source.id, "members": members, "callbacks": f"then:{members}", "id": batch.id}
        connection.execute(record, values)


def _record_parents_as_sources(connection: sa.Connection) -> None:
    """Set `canceled_with` for the runs that were canceled with their parent, so that it can dispatch them again."""
    query = f"""SELECT c.id FROM actorjobs_runs c JOIN actorjobs_runs p ON p.id = c.parent
        WHERE c.canceled_with IS NULL AND {_WAS_CANCELED.format("c")} AND {_WAS_CANCELED.format("p")}
          AND {_CANCELED_AT.format("c")} >= {_CANCELED_AT.format("p")}"""
    _update_selected(connection, query, "canceled_with = parent")


def _keep_obsolete(connection: sa.Connection) -> None:
    """Keep the failed runs obsolete whose expired idempotency key a later run has taken.

    `is_key_taken` has the same rules as `key_taken_by`: only `force=True` repeats the run,
    and a replay inherits the mark. Without `canceled_with`, no other retry restores it.
    `is_overtaken` has that effect on processes of the second format, also after a downgrade.

    Canceling a durable dead letter would also undo its steps, although a later run with the
    same `work_key` relies on their effects. That run therefore becomes its successor, which
    ends its hold on an `Ordered` key too, from `HOLDING` (4) to `STARTED` (0). If that run
    was deleted, its key is unknown, and may have been the same.
    """
    mark = """UPDATE actorjobs_runs SET is_key_taken = true, is_overtaken = true, canceled_with = NULL
        WHERE key_taken_by IS NOT NULL AND state <> 'succeeded'"""
    connection.execute(sa.text(mark))
    relied_on = """SELECT r.id FROM actorjobs_runs r LEFT JOIN actorjobs_runs taker ON taker.id = r.key_taken_by
        WHERE r.key_taken_by IS NOT NULL AND r.state = 'dead_lettered' AND r.replayed_as IS NULL
          AND r.cancel_requested_at IS NULL AND (taker.id IS NULL OR taker.work_key = r.work_key)
          AND r.id IN (SELECT run_id FROM actorjobs_steps)"""
    supersede = """replayed_as = key_taken_by, error_group = NULL,
        order_rank = CASE WHEN order_rank = 4 THEN 0 ELSE order_rank END"""
    _update_selected(connection, relied_on, supersede)


def _update_selected(connection: sa.Connection, query: str, assignments: str) -> None:
    """Update the runs whose IDs a query selects. MySQL can't read a table in the statement that updates it."""
    ids = [{"id": run_id} for run_id in connection.scalars(sa.text(query))]
    if ids:
        connection.execute(sa.text(f"UPDATE actorjobs_runs SET {assignments} WHERE id = :id"), ids)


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
    """The column types, the table options, and the SQL for the current time, of one database."""

    string: Callable[[int], TypeEngine[Any]]
    text: TypeEngine[Any]
    uuid: TypeEngine[Any]
    timestamp: TypeEngine[Any]
    table_options: dict[str, Any]
    now: str


def _sqlite_types(_dialect: sa.Dialect) -> _Types:
    return _Types(
        string=sa.String,
        text=sa.Text(),
        uuid=_Blob(16),
        timestamp=sa.BigInteger(),
        table_options={},
        now="strftime('%s', 'now') * 1000000",
    )


def _postgres_types(_dialect: sa.Dialect) -> _Types:
    from sqlalchemy.dialects import postgresql

    return _Types(
        string=lambda length: postgresql.VARCHAR(length, collation="C"),
        text=sa.Text(),
        uuid=postgresql.UUID(),
        timestamp=postgresql.TIMESTAMP(timezone=True),
        table_options={},
        now="now()",
    )


def _mysql_types(dialect: sa.Dialect) -> _Types:
    from sqlalchemy.dialects import mysql

    collation = "utf8mb4_nopad_bin" if getattr(dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    options = {"engine": "InnoDB", "charset": "utf8mb4", "row_format": "DYNAMIC"}
    return _Types(
        string=lambda length: mysql.VARCHAR(length, charset="utf8mb4", collation=collation),
        text=mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"),
        uuid=sa.BINARY(16),
        timestamp=mysql.DATETIME(fsp=6),
        table_options={f"{dialect.name}_{name}": value for name, value in options.items()},
        now="UTC_TIMESTAMP(6)",
    )


_TYPES = {"sqlite": _sqlite_types, "postgresql": _postgres_types, "mysql": _mysql_types, "mariadb": _mysql_types}
