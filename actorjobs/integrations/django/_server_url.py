"""Translate the connection parameters of a Django database server to a store URL.

Each parameter is carried over, is known to be harmless, or is rejected.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import cycle
from typing import Any
from urllib.parse import quote, urlencode

from actorjobs._store.backends.registry import get_backend, parse_url
from actorjobs.errors import InvalidOption

_HARMLESS_OPTIONS = frozenset(
    {
        *("autocommit", "client_encoding", "context", "cursor_factory", "prepare_threshold", "row_factory"),
        *("binary_prefix", "charset", "collation", "compress", "conv", "cursorclass", "local_infile", "sql_mode"),
        *("max_allowed_packet", "multi_statements", "program_name", "read_timeout", "use_unicode", "write_timeout"),
    }
)
"""The driver options that only affect how Django's own queries are sent and decoded."""
_HARMLESS_POOL_OPTIONS = frozenset(
    {
        *("min_size", "max_size", "name", "timeout", "max_waiting", "max_lifetime", "max_idle", "num_workers"),
        *("reconnect_timeout", "reconnect_failed", "check", "reset", "open", "close_returns"),
    }
)
_HARMLESS_ASSIGNMENT = re.compile(
    r"""
    (SET\s+)? (SESSION\s+ | @@(SESSION\.)?)?
    (
        (NAMES | CHARACTER\s+SET | TRANSACTION\s+ISOLATION\s+LEVEL) \s [\w\s]+
        | ( sql_mode | time_zone | (default_)?storage_engine | innodb_strict_mode | foreign_key_checks
          | (tx|transaction)_isolation | character_set_\w+ | collation_\w+ | \w+_timeout | group_concat_max_len
          | max_(execution|statement)_time
          ) \s*=\s* [\w.]+
    )
    """,
    re.IGNORECASE | re.VERBOSE,
)
_STRING_LITERAL = re.compile(r"""(['"])[\w\s,:/+-]*\1""")
_TLS_CLIENT_FLAGS = 1 << 11 | 1 << 30
"""MySQL's `CLIENT_SSL` and `CLIENT_SSL_VERIFY_SERVER_CERT`."""


def build_server_url(connection: Any) -> str:
    """Return a URL for the parameters that a Django backend would connect with now.

    Raises:
        InvalidOption: The database has an option that the URL would not carry over.
    """
    supported = get_backend(parse_url(f"{connection.vendor}://")).url_options
    params = _read_params(connection)
    user = _pop_quoted(params, "user")
    password = _pop_quoted(params, "password", "passwd")
    name = _pop_quoted(params, "dbname", "database", "db")
    hosts = _pop_hosts(params)
    options = {key: value for key, value in params.items() if not _is_harmless(key, params)}
    for key, value in options.items():
        if key not in supported or (key == "ssl" and not isinstance(value, str)):
            raise InvalidOption(
                f"DATABASES[{connection.alias!r}] has the option {key!r}, which a worker's connections would ignore. "
                'Set the store URL explicitly with ACTORJOBS = {"store": "' + connection.vendor + '://..."}.'
            )
    query = f"?{urlencode(options)}" if options else ""
    return f"{connection.vendor}://{user}:{password}@{hosts}/{name}{query}"


def _read_params(connection: Any) -> dict[str, Any]:
    """Return the driver's parameters, plus the options that Django applies itself."""
    params: dict[str, Any] = dict(connection.get_connection_params())
    options = connection.settings_dict["OPTIONS"]
    if role := options.get("assume_role"):
        escaped = re.sub(r"[\s\\]", r"\\\g<0>", role)
        params["options"] = f"{params.get('options') or ''} -c role={escaped}".lstrip()
    if isinstance(options.get("pool"), Mapping):
        params |= {f"pool.{key}": value for key, value in options["pool"].items() if key not in _HARMLESS_POOL_OPTIONS}
    if isinstance(params.get("ssl"), Mapping) and any(params["ssl"].values()):  # MySQL's {"ca": ..., "cert": ...}
        params |= {f"ssl_{key}": value for key, value in params.pop("ssl").items()}
    return {key: value for key, value in params.items() if value is not None}


def _pop_quoted(params: dict[str, Any], *aliases: str) -> str:
    values = [params.pop(alias) for alias in aliases if alias in params]
    return quote(str(values[-1]), safe="") if values else ""


def _pop_hosts(params: dict[str, Any]) -> str:
    """Remove the host and port, which libpq allows to be lists, and join them."""
    if str(params.get("host")).startswith("/"):  # The directory of a Unix socket stays in the query.
        return ""
    hosts = [f"[{host}]" if ":" in host else host for host in str(params.pop("host", "")).split(",")]
    ports = str(params.pop("port", "")).split(",")
    return ",".join(f"{host}:{port}" if port else host for host, port in zip(hosts, cycle(ports)))


def _is_harmless(key: str, params: Mapping[str, Any]) -> bool:
    """Return whether a connection without this option has the same target and security."""
    value = params[key]
    match key:
        case "init_command":  # It could also select a role or a database.
            parts = [part.strip() for part in re.split("[,;]", _STRING_LITERAL.sub("value", value))]
            return all(_HARMLESS_ASSIGNMENT.fullmatch(part) for part in parts if part)
        case "auth_plugin":  # The store uses this plugin whenever the server requests it over TLS.
            return value == "mysql_clear_password" and any(name.startswith("ssl") for name in params)
        case "client_flag":
            return not value & _TLS_CLIENT_FLAGS
        case _:
            return key in _HARMLESS_OPTIONS
