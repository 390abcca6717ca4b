"""Uses of the store's rows that both type checkers must reject, on the lines that end in `# E`."""

from __future__ import annotations

from sqlalchemy import Connection

from actorjobs._store.context import StoreContext
from actorjobs._store.sql.new_rows import NewRun
from actorjobs._store.sql.run_types import LinkedRun


def reading(context: StoreContext, connection: Connection, run_id: str) -> None:
    run = context.fetch_by_id(connection, LinkedRun, [run_id])[run_id]
    print(run.finished_at)
    print(run.finshed_at)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownArgumentType, reportUnknownMemberType]  # E
    print(run.payload)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownArgumentType, reportUnknownMemberType]  # E


def inserting(new: NewRun) -> None:
    new.row["unique_digest"] = None
    new.row["unique_digset"] = None  # type: ignore[typeddict-unknown-key]  # pyright: ignore[reportGeneralTypeIssues]  # E
