"""Failover between several PostgreSQL servers."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Mapping
from importlib import import_module
from itertools import product
from typing import Any, Final
from weakref import WeakKeyDictionary

from actorjobs._store.backends.postgres.errors import ERRORS
from actorjobs._store.sql.error_codes import is_certificate_error
from actorjobs._store.sql.pooled import set_tcp_timeouts

HOST_TIMEOUT_SECONDS: Final = 4.0
"""The connection timeout per server when the URL lists several."""

_SUITABLE, _UNKNOWN, _UNRESPONSIVE = range(3)
_server_status: dict[tuple[str, int], int] = {}
"""The status of each server when this process last tried it."""
_connection_servers: WeakKeyDictionary[Any, tuple[str, int]] = WeakKeyDictionary()
"""The host and port of each connection."""

_SSL_REQUEST = bytes.fromhex("0000000804d2162f")
"""The shortest request that PostgreSQL and its proxies respond to without a login."""
_ROLE_OPTION = re.compile(r"(-c\s*|--)role=(?!none(\s|$))")
_IF_ROLE_IS_SET = "SELECT WHERE current_setting('role') <> 'none'"


async def connect(*, socket_options: Mapping[str, int], **options: Any) -> Any:
    """Open an asyncpg connection, where `host` and `port` may be lists."""
    has_several_hosts = isinstance(options.get("host"), list)
    connection: Any = await (_connect_to_first(**options) if has_several_hosts else _connect(**options))
    try:
        set_tcp_timeouts(connection, socket_options)
        await _check_role(connection, options["server_settings"].get("options", ""))
    except BaseException:
        connection.terminate()
        raise
    return connection


async def _check_role(connection: Any, startup_options: str) -> None:
    """Fail if a connection pooler has dropped the startup option that selects a role."""
    if _ROLE_OPTION.search(startup_options) and await connection.execute(_IF_ROLE_IS_SET) != "SELECT 1":
        raise ConnectionError(
            "The role in options= or Django's assume_role was ignored, probably by a connection pooler. "
            "Connect directly, or set the role with ALTER ROLE ... SET role."
        )


async def _connect_to_first(
    *, host: list[str], port: list[int], target_session_attrs: str | None = None, **options: Any
) -> Any:
    """Connect to the first server that matches `target_session_attrs`.

    The server that last matched is tried first, and unresponsive servers are tried
    last.

    Each server gets its own timeout. In asyncpg 0.32, one timeout covers all servers,
    so one unreachable host would use it up.
    """
    targets = ["standby", "any"] if target_session_attrs == "prefer-standby" else [target_session_attrs]
    servers = sorted(zip(host, port, strict=True), key=lambda server: _server_status.get(server, _UNKNOWN))
    messages: list[str] = []
    errors: list[Exception] = []
    for target, server in product(targets, servers):
        try:
            connection = await _connect(host=server[0], port=server[1], target_session_attrs=target, **options)
        except Exception as error:
            _server_status[server] = _UNRESPONSIVE if isinstance(error, TimeoutError) else _UNKNOWN
            messages.append(f"{server[0]}:{server[1]}: {str(error) or 'no response'}")
            errors.append(error)
        else:
            _server_status[server] = _SUITABLE
            _connection_servers[connection] = server
            return connection
    if len({ERRORS.code(error) for error in errors}) == 1 and hasattr(errors[0], "sqlstate"):
        # All servers returned the same error, such as a wrong password.
        raise errors[0]
    raise ConnectionError("; ".join(messages)) from next(filter(is_certificate_error, errors), None)


async def close_unresponsive(connections: Collection[Any]) -> None:
    """Terminate the connections whose server has stopped responding.

    A frozen server does not close its connections, and its OS still acknowledges
    packets. Statements would wait for their own, much longer timeout, even though
    another server may already accept writes.
    """
    for server in {_connection_servers[connection] for connection in connections if not connection.is_closed()}:
        if _server_status.get(server) == _UNRESPONSIVE or not await _is_responsive(*server):
            _server_status[server] = _UNRESPONSIVE
            for connection in [candidate for candidate in connections if _connection_servers[candidate] == server]:
                connection.terminate()


async def _is_responsive(host: str, port: int) -> bool:
    try:
        async with asyncio.timeout(HOST_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                writer.write(_SSL_REQUEST)
                await reader.read(1)
            finally:
                writer.close()
    except TimeoutError:
        return False
    except OSError:  # The server's OS responded, so it has also closed the old connections.
        pass
    return True


async def _connect(**options: Any) -> Any:
    return await import_module("asyncpg").connect(**options)
