"""PostgreSQL URLs."""

from __future__ import annotations

import re

from sqlalchemy.engine import URL, make_url

_SEVERAL_HOSTS = re.compile(r"(?P<before>postgres[^:]*://([^@/]*@)?)(?P<hosts>[^@/?]*,[^@/?]*)(?P<after>.*)", re.DOTALL)


def parse_url(text: str) -> URL:
    """Parse a URL, accepting libpq's `postgres://` and `user@one:1,two:2/name` forms."""
    several = _SEVERAL_HOSTS.fullmatch(text)
    if several is None:
        url = make_url(text)
    else:
        hosts = [("host", host) for host in several["hosts"].split(",")]
        url = make_url(several["before"] + several["after"]).update_query_pairs(hosts)
    return url.set(drivername="postgresql") if url.get_backend_name() == "postgres" else url
