"""The parts of a database URL that can change between connections."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from sqlalchemy.engine import URL

from actorjobs._support.url_source import UrlSource

CREDENTIAL_OPTIONS = frozenset(
    {
        *("sslrootcert", "sslcrl", "sslcert", "sslkey", "sslpassword", "passfile"),
        *("ssl_ca", "ssl_cert", "ssl_key", "ssl-ca", "ssl-cert", "ssl-key"),
    }
)
"""The options whose values, and the files that they name, are read for each connection."""
_TUNING_PREFIXES = ("pool_size", "connect_timeout", "application_name", "keepalives", "tcp_user_timeout")
"""The options whose changes can safely wait for a restart."""


@dataclass(frozen=True, slots=True)
class CredentialSource:
    """The source of a database's URL, and the parser for the URLs that it returns."""

    source: UrlSource
    parse: Callable[[str], URL]

    async def renew(self, url: URL, timeout: float) -> URL:
        """Return `url` with the current credentials.

        Raises:
            StoreUnavailable: The source failed, or more than the credentials changed.
        """
        current = await self.source.renew(url, parse=self.parse, target=_get_target, timeout=timeout)
        options = {name: value for name, value in current.query.items() if name in CREDENTIAL_OPTIONS}
        return current.set(query={**url.query, **options})


def _get_target(url: URL) -> dict[str, object]:
    # Options count, because they can select another schema or turn off TLS.
    options = {
        name: None if name in CREDENTIAL_OPTIONS else value
        for name, value in url.query.items()
        if not name.startswith(_TUNING_PREFIXES)
    }
    return {
        "scheme": url.get_backend_name(),
        "host": options.pop("host", url.host),
        "port": url.port,
        "database": url.database,
        "options": options,
    }
