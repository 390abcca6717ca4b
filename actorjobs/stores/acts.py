"""What people did in the dashboard or by its API: who, what, with how many runs, and why.

An operation is a change of many runs. One process works on it, and all of them can show and stop it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import Connection, delete, insert, select, update

from actorjobs.codec import encode
from actorjobs.stores.core import Duty, clean, reads, writes
from actorjobs.stores.rows import Row, json_in, readable
from actorjobs.stores.schema import acts
from actorjobs.stores.values import Act

KEPT: Final = timedelta(days=365)
SILENT: Final = timedelta(seconds=15)
"""A process that changes many runs writes its progress every second. If it is silent for so long, it has ended."""
MOST_FAILED: Final = 20
"""How many runs that could not be changed are kept, each with the beginning of the reason."""
LONGEST_REASON: Final = 300


class Acts(Duty):
    """`store.acts`."""

    @writes
    def note(
        self,
        connection: Connection,
        by: str,
        act: str,
        target: str,
        *,
        tenant: str | None = None,
        runs: int | None = None,
        reason: str | None = None,
        goes_on: bool = False,
    ) -> int:
        """Put it on record. `target` says what it was done to. Returns its id. `goes_on` is for an operation: tell how
        far it is every second, then `finish` it."""
        now = self._core.now(connection)
        told: dict[str, Any] = {
            "by": _name(by),
            "act": act,
            "target": clean(target) or "",
            "runs": runs,
            "reason": clean(reason),
        }
        told |= {"so_far": 0, "total": 0, "seen_at": now} if goes_on else {"ended_at": now}
        row = {"namespace": self._core.namespace, "at": now, "tenant": tenant, **told}
        done = connection.execute(insert(acts).values(**row))
        return int((done.inserted_primary_key or (0,))[0])

    @writes
    def go_on(self, connection: Connection, act_id: int, so_far: int, total: int) -> str | None:
        """Tell how far an operation is. Returns who has asked to stop it; None if nobody has."""
        self._change(connection, act_id, so_far=so_far, total=total, seen_at=self._core.now(connection))
        stopped_by: str | None = connection.execute(select(acts.c.stopped_by).where(acts.c.id == act_id)).scalar()
        return stopped_by

    @writes
    def finish(
        self,
        connection: Connection,
        act_id: int,
        *,
        runs: int,
        so_far: int,
        total: int,
        skipped: int = 0,
        failed: Sequence[tuple[str, str]] = (),
        problem: str | None = None,
    ) -> None:
        """Put on record how an operation ended: see `Act`. `failed` has the runs with their reasons."""
        now = self._core.now(connection)
        reasons = {run_id: (clean(why) or "")[:LONGEST_REASON] for run_id, why in failed[:MOST_FAILED]}
        told = {"runs": runs, "so_far": so_far, "total": total, "skipped": skipped, "problem": clean(problem)}
        self._change(connection, act_id, **told, failed=encode(reasons), seen_at=now, ended_at=now)

    @writes
    def stop(self, connection: Connection, act_id: int, by: str) -> None:
        """Ask the process that works on an operation to end it. What it has done stays done."""
        self._change(connection, act_id, stopped_by=_name(by))

    def _change(self, connection: Connection, act_id: int, **values: Any) -> None:
        mine = (acts.c.namespace == self._core.namespace, acts.c.id == act_id)
        connection.execute(update(acts).where(*mine).values(**values))

    @reads
    def operation(self, connection: Connection, act_id: int, *, tenant: str | None = None) -> Act | None:
        """The operation with this id. None if there is none, or if it is not that of somebody of this `tenant`."""
        mine = [acts.c.namespace == self._core.namespace, acts.c.id == act_id, acts.c.so_far.is_not(None)]
        mine += [] if tenant is None else [acts.c.tenant == tenant]
        row = connection.execute(select(acts).where(*mine)).mappings().first()
        return None if row is None else _act_of(row, self._core.now(connection))

    @reads
    def list(self, connection: Connection, limit: int, *, before: int | None = None) -> Sequence[Act]:
        """The newest first, from before that id on."""
        query = select(acts).where(acts.c.namespace == self._core.namespace).order_by(acts.c.id.desc()).limit(limit)
        query = query if before is None else query.where(acts.c.id < before)
        now = self._core.now(connection)
        return [_act_of(row, now) for row in connection.execute(query).mappings().all()]


def _name(by: str) -> str:
    return (clean(by) or "")[:128]


_SAME = ("id", "at", "by", "tenant", "act", "target", "runs", "reason", "so_far", "problem", "stopped_by", "ended_at")


def _act_of(row: Row, now: datetime) -> Act:
    row, _ = readable(acts, row)
    told = {name: row[name] for name in _SAME}
    if row["ended_at"] is None and row["seen_at"] is not None and now - row["seen_at"] > SILENT:
        so_far, total = row["so_far"] or 0, row["total"] or 0
        told["problem"] = f"its process ended after {so_far:,} of {total:,} runs: start it again"
    failed: Mapping[str, str] = json_in(row, "failed", dict, []) or {}
    return Act(**told, total=row["total"] or 0, skipped=row["skipped"] or 0, failed=failed)


def purge_acts(connection: Connection, namespace: str, now: datetime) -> None:
    connection.execute(delete(acts).where(acts.c.namespace == namespace, acts.c.at < now - KEPT))
