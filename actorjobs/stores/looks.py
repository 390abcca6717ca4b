"""What a worker asks for again and again, in one statement that is the same on all databases, but for a few words."""

from __future__ import annotations

from functools import cache

from sqlalchemy import TextClause

from actorjobs.stores.lane_sql import Words, statement
from actorjobs.stores.schema import RUNNING_SQL, WAITING_SQL


@cache
def look_sql(words: Words, *, binds_time: bool) -> TextClause:
    """One row for each fact: its kind, a name, a text, a number and a time. That of "now" has the time of the database.

    It takes one seek in the index of due runs for each queue and priority, from `since` on. Only with `is_whole` it
    tells which queues have runs in lanes. With `has_all` it looks at all queues, not only at `queues`.
    """
    now = ":now" if binds_time else words.now
    bands = " UNION ALL ".join(f"SELECT {priority} AS priority" for priority in range(10))
    runs = f"FROM actorjobs_runs {words.by_index.format('actorjobs_runs_due')} WHERE namespace = :ns AND queue = q.name"
    mine = f"q.namespace = :ns AND (:has_all = 1 OR {words.among.format(column='q.name', name='queues')})"
    due = " UNION ALL ".join(
        f"""
  SELECT q.name, (SELECT available_at {runs} AND {waiting} AND lane = '' AND priority = band.priority
    AND available_at >= :since ORDER BY priority, available_at LIMIT 1) AS at
  FROM actorjobs_queues q CROSS JOIN ({bands}) band WHERE {mine}"""
        for waiting in words.is_waiting
    )
    # As values: an EXISTS may become a join that reads all runs.
    limited = " OR ".join(
        f"(SELECT lane {runs} AND {waiting} AND lane > '' ORDER BY lane LIMIT 1) IS NOT NULL"
        for waiting in words.is_waiting
    )
    sql = f"""
SELECT 'now' AS kind, '' AS name, '' AS text, 0 AS number, {"NULL" if binds_time else now} AS at
UNION ALL SELECT 'due', d.name, NULL, 0, min(d.at) FROM ({due}) d WHERE d.at IS NOT NULL GROUP BY d.name
UNION ALL SELECT 'limited', q.name, '', 0, NULL FROM actorjobs_queues q
  WHERE {mine} AND :is_whole = 1 AND ({limited})
UNION ALL SELECT CASE WHEN is_paused THEN 'paused' ELSE 'scaled' END, name, reason, concurrency, NULL
  FROM actorjobs_queues WHERE namespace = :ns AND (is_paused OR concurrency IS NOT NULL)
UNION ALL SELECT 'limit', name, rule, 0, NULL FROM actorjobs_limit_settings WHERE namespace = :ns
UNION ALL SELECT 'cancel', id, reason, 0, NULL FROM actorjobs_runs
  WHERE claimed_by = :owner AND {RUNNING_SQL} AND cancel_requested_at IS NOT NULL
UNION ALL SELECT 'reconcile', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_runs
  WHERE claimed_by = :owner AND {RUNNING_SQL})
UNION ALL SELECT 'dead', '', '', 0, NULL FROM actorjobs_workers WHERE id = :owner AND died_at IS NOT NULL
UNION ALL SELECT 'schedules', '', '', 0, min(due_at) FROM actorjobs_schedules WHERE namespace = :ns
UNION ALL SELECT 'expiry', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_runs
  WHERE namespace = :ns AND {WAITING_SQL} AND expires_at IS NOT NULL AND expires_at <= {now})
UNION ALL SELECT 'waits', '', '', 0, NULL FROM (SELECT 1 AS one) one WHERE EXISTS (SELECT 1 FROM actorjobs_waits)
  OR EXISTS (SELECT 1 FROM actorjobs_batches WHERE namespace = :ns AND state IN ('open', 'running'))"""
    return statement(words, sql)
