"""Which of several PostgreSQL servers to connect to."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from importlib import import_module
from itertools import product
from typing import Any, Final
from weakref import WeakKeyDictionary

from actorjobs._store.backends.postgres.errors import ERRORS
from actorjobs._store.sql.pooled import set_tcp_timeouts

HOST_TIMEOUT_SECONDS: Final = 4.0
"""How long each of several servers may take to let a connection in."""

_FITS, _UNKNOWN, _SILENT = range(3)
_found: dict[tuple[str, int], int] = {}
"""What each server was when this process tried it last."""
_server_of: WeakKeyDictionary[Any, tuple[str, int]] = WeakKeyDictionary()
"""By connection."""

_SSL_REQUEST = bytes.fromhex("0000000804d2162f")
"""The shortest question that PostgreSQL and its proxies answer to everybody."""


async def connect(**options: Any) -> Any:
    """A connection of the driver's, which is given these options. `host` and `port` may be lists."""
    has_choice = isinstance(options.get("host"), list)
    connection: Any = await (_to_first(**options) if has_choice else _connect(**options))
    set_tcp_timeouts(connection)
    return connection


async def _to_first(
    *, host: list[str], port: list[int], target_session_attrs: str | None = None, **options: Any
) -> Any:
    """A connection to the first server that fits. The one that fitted last is tried first, those that were silent last.

    Each has a time-out of its own. The driver's covers all of them together, and one whose host has vanished would use
    it up.
    """
    wishes = ["standby", "any"] if target_session_attrs == "prefer-standby" else [target_session_attrs]
    servers = sorted(zip(host, port, strict=True), key=lambda server: _found.get(server, _UNKNOWN))
    problems, errors = list[str](), list[Exception]()
    for wish, server in product(wishes, servers):
        try:
            connection = await _connect(host=server[0], port=server[1], target_session_attrs=wish, **options)
        except Exception as error:
            _found[server] = _SILENT if isinstance(error, TimeoutError) else _UNKNOWN
            problems.append(f"{server[0]}:{server[1]}: {str(error) or 'no answer'}")
            errors.append(error)
        else:
            _found[server] = _FITS
            _server_of[connection] = server
            return connection
    if len({ERRORS.code(error) for error in errors}) == 1 and hasattr(errors[0], "sqlstate"):
        raise errors[0]  # all have given the same answer, for example to a wrong password
    raise ConnectionError("; ".join(problems))


async def close_unresponsive(connections: Collection[Any]) -> None:
    """End those of these connections whose server answers nobody any more.

    A frozen server closes none of them, and its system still confirms what is sent to it: statements would wait for
    their own, much longer time-out, although another server takes writes by then.
    """
    for server in {_server_of[connection] for connection in connections if not connection.is_closed()}:
        if _found.get(server) == _SILENT or not await _answers(*server):
            _found[server] = _SILENT
            for connection in [one for one in connections if _server_of[one] == server]:
                connection.terminate()


async def _answers(host: str, port: int) -> bool:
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
    except OSError:  # an answer, too: the server's system speaks, and has closed its connections
        pass
    return True


async def _connect(**options: Any) -> Any:
    return await import_module("asyncpg").connect(**options)
