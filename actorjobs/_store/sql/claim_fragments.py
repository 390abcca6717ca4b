"""The SQL that every claim shares, on every database."""

from __future__ import annotations

from actorjobs._store.schema.tables import STARTED_DIGEST, UNCLAIMED_DIGEST


def start_attempt_sql(id_text: str, *, at: str, owner: str = ":owner") -> str:
    """Return the assignments of the `SET` clause that starts a run's next attempt."""
    return f"""state = 'running', attempt = attempt + 1, claimed_at = {at}, claimed_by = {owner},
  attempted_at = NULL, progress = NULL, unique_digest = {STARTED_DIGEST.format(id=id_text)}"""


def undo_attempt_sql(id_text: str) -> str:
    """Return the assignments of the `SET` clause that takes back a claim of the same transaction."""
    # In MySQL, each assignment sees the earlier ones, so `attempt` changes last.
    return f"""state = CASE WHEN attempt > 1 THEN 'retrying' ELSE 'queued' END, partition_key = '',
  unique_digest = {UNCLAIMED_DIGEST.format(id=id_text)}, attempt = attempt - 1"""


def supported_version_sql(newest: str) -> str:
    """Return the condition that a worker can read a run's payload.

    `newest` looks up the worker's version of the run's job. Version 1 needs no lookup.
    """
    return f"(version = 1 OR version <= {newest})"
