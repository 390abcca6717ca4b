"""Uses of the store's stand-ins that both type checkers must reject, on the lines that end in `# E`."""

from __future__ import annotations

from sqlalchemy import Connection, TextClause

from actorjobs._store.schema.connections import LookupConnection, TextConnection
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.database import Database, WriteKind


def with_text(connection: TextConnection) -> None:
    result = connection.execute(TextClause("SELECT 1 AS id"))
    [row] = result
    _ = row[0]
    _ = row.id  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType, reportUnknownVariableType]  # E
    _ = result.rowcount  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType, reportUnknownVariableType]  # E
    result.scalar()  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]  # E
    connection.begin_nested()  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]  # E
    connection.execute(runs.select())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]  # E


def with_lookups(connection: LookupConnection) -> None:
    connection.execute(runs.select()).mappings()
    connection.execute(TextClause("SELECT 1")).mappings()  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]  # E
    connection.execute(runs.delete())  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType, reportCallIssue]  # E


def with_savepoint(connection: Connection) -> None:
    connection.begin_nested()


async def writing(database: Database) -> None:
    await database.write(with_text)
    await database.write(with_lookups)
    await database.write_statement(with_text)
    await database.write_text(with_lookups)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]  # E
    await database.write_statement(with_savepoint)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]  # E
    await database.write(with_savepoint, kind=WriteKind.TEXT)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]  # E
