"""The notification channel for the IDs of finished runs. See `_store/result_signals.py`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlalchemy import text
from sqlalchemy.util import await_only

from actorjobs._store.backends.postgres.dialect import direct_connection_query

RESULT_CHANNEL = "actorjobs_results"
SIGNAL_RESULTS = text(f"SELECT pg_notify('{RESULT_CHANNEL}', id) FROM unnest(CAST(:run_ids AS text[])) id")


class ResultListener:
    """A pooled connection that also listens for results, between its transactions.

    A closed connection is replaced only when the next wait needs it. Behind a proxy, nothing
    listens: in transaction mode no signal would arrive, and a direct connection for every
    client would defeat the purpose of the proxy.
    """

    def __init__(self) -> None:
        self._connection: Any = None
        self._has_proxy = False

    @property
    def is_listening(self) -> bool:
        return self._connection is not None and not self._connection.is_closed()

    @property
    def needs_connection(self) -> bool:
        return not (self.is_listening or self._has_proxy)

    def listen(self, on_signal: Callable[[str], None], pooled: Any) -> None:
        """Listen on a pooled connection, or discard it if that fails."""

        def on_notify(_connection: Any, _pid: int, _channel: str, run_id: str) -> None:
            on_signal(run_id)

        raw = pooled.driver_connection
        try:
            self._has_proxy = await_only(raw.execute(direct_connection_query(raw, ""))) != "SELECT 1"
            if not self._has_proxy:
                await_only(raw.add_listener(RESULT_CHANNEL, on_notify))
                self._connection = raw
        except BaseException as error:
            pooled.invalidate(error)  # After a cancellation or timeout, the connection may still be busy.
            if not isinstance(error, Exception):
                raise
