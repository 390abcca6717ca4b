"""Parsing of PostgreSQL URLs."""

from __future__ import annotations

import re

from sqlalchemy.engine import URL, make_url

_SEVERAL_HOSTS = re.compile(r"(?P<before>postgres[^:]*://([^@/]*@)?)(?P<hosts>[^@/?]*,[^@/?]*)(?P<after>.*)", re.DOTALL)


def parse_url(text: str) -> URL:
    """Parse a URL, allowing libpq's `postgres://` and `user@one:1,two:2/name` forms."""
    match = _SEVERAL_HOSTS.fullmatch(text)
    if match is None:
        url = make_url(text)
    else:
        hosts = [("host", host) for host in match["hosts"].split(",")]
        url = make_url(match["before"] + match["after"]).update_query_pairs(hosts)
    return url.set(drivername="postgresql") if url.get_backend_name() == "postgres" else url
