"""Parsing of PostgreSQL URLs."""

from __future__ import annotations

import re
from typing import Any
from urllib.parse import unquote

from sqlalchemy.engine import URL, make_url

from actorjobs._store.backends.url_options import pop_choice
from actorjobs._support.url_options import pop_integer

_TCP_OPTIONS = {
    "keepalives_idle": ("TCP_KEEPIDLE", 32767),
    "keepalives_interval": ("TCP_KEEPINTVL", 32767),
    "keepalives_count": ("TCP_KEEPCNT", 127),
    "tcp_user_timeout": ("TCP_USER_TIMEOUT", 2**31 - 1),
}
"""The socket option that each libpq option sets, and the maximum that Linux allows."""
FIXED_OPTIONS = {
    "gssencmode": ("disable", "prefer"),
    "client_encoding": ("UTF8", "utf8", "UTF-8", "utf-8"),
    "sslcompression": ("0",),
    "sslsni": ("1",),
    "load_balance_hosts": ("disable",),
}
"""The libpq options that asyncpg lacks, each with the values that match its behavior."""
OPTIONS = (
    *("sslmode", "sslrootcert", "sslcert", "sslkey", "sslpassword", "sslcrl", "sslnegotiation", "channel_binding"),
    *("connect_timeout", "options", "target_session_attrs", "application_name", "fallback_application_name"),
    *("host", "unix_sock", "port", "user", "password", "passfile", "keepalives", *_TCP_OPTIONS, *FIXED_OPTIONS),
    *("pool_size", "listen", "prepared_statements", "prepared_statement_cache_size", "pgbouncer"),
)

_SEVERAL_HOSTS = re.compile(r"(?P<before>postgres[^:]*://([^@/]*@)?)(?P<hosts>[^@/?]*,[^@/?]*)(?P<after>.*)", re.DOTALL)
_LOGIN_OPTION = re.compile(r"(?P<login>^[^/]*//[^@/]*@)|[?&](user|password)=[^&]*")


def parse_url(text: str) -> URL:
    """Parse a URL, allowing libpq's `postgres://` and `user@one:1,two:2/name` forms."""
    # SQLAlchemy would take the text after an "@" for the host, even in the query.
    text = _LOGIN_OPTION.sub(lambda match: match["login"] or match[0].replace("@", "%40"), text)
    match = _SEVERAL_HOSTS.fullmatch(text)
    if match is None:
        url = make_url(text)
    else:
        hosts = [("host", unquote(host)) for host in match["hosts"].split(",")]
        url = make_url(match["before"] + match["after"]).update_query_pairs(hosts)
    url = _move_login(url)
    return url.set(drivername="postgresql") if url.get_backend_name() == "postgres" else url


def _move_login(url: URL) -> URL:
    """Move `user` and `password` from the query to where they are masked and renewed.

    As in libpq, the last value takes precedence.
    """
    user = url.normalized_query.get("user", [None])[-1]
    password = url.normalized_query.get("password", [None])[-1]
    return url.set(username=user, password=password).difference_update_query(["user", "password"])


def pop_socket_options(query: dict[str, Any]) -> dict[str, int]:
    """Remove libpq's keepalive options from a URL's query and return socket options.

    Raises:
        InvalidOption: A value is not an integer or is out of range.
    """
    options = {"SO_KEEPALIVE": int(pop_choice(query, "keepalives", ("0", "1")) or 1)}
    for name, (socket_option, maximum) in _TCP_OPTIONS.items():
        if value := pop_integer(query, name, maximum):
            options[socket_option] = value
    return options
