"""Translate the TLS options of MySQL's clients for asyncmy, without ever weakening them."""

from __future__ import annotations

import ssl
from typing import Any

from actorjobs._store.backends.url_options import create_ssl_context, pop_choice, pop_file
from actorjobs.errors import InvalidOption

_CLIENT_MODES = {"DISABLED": "off", "REQUIRED": "require", "VERIFY_CA": "verify-ca", "VERIFY_IDENTITY": "verify"}
_MODES = {
    "ssl": {"off": "off", "require": "require", "verify": "verify", "false": "off", "true": "verify"},
    "sslaccept": {"strict": "verify", "accept_invalid_certs": "require"},  # Prisma
    **dict.fromkeys(("ssl-mode", "ssl_mode", "sslmode", "sslMode"), _CLIENT_MODES),
}
"""The options that select a mode, each with the meaning of its values."""


def pop_ssl_context(query: dict[str, Any]) -> ssl.SSLContext | None:
    """Remove the TLS options from a URL's query and return a context, if TLS is on.

    Raises:
        InvalidOption: An option is invalid or contradicts another.
    """
    modes: dict[str, str] = {}
    for name, meanings in _MODES.items():
        if name in query and meanings is _CLIENT_MODES:
            query[name] = query[name].upper()
        if value := pop_choice(query, name, meanings):
            modes[name] = meanings[value]
    if len(set(modes.values())) > 1:
        raise InvalidOption(f"{' and '.join(modes)} select different TLS modes in the database URL. Keep only one.")
    ca, certificate, key = (
        pop_file(query, f"ssl_{name}") or pop_file(query, f"ssl-{name}") for name in ("ca", "cert", "key")
    )
    has_files = bool(ca or certificate or key)
    mode = next(iter(modes.values()), "verify" if has_files else "off")
    if mode == "off":
        if has_files:
            raise InvalidOption("The database URL disables TLS but names a TLS file. Remove one of the options.")
        return None
    if mode == "verify-ca" and ca is None:  # Anyone can get a certificate from one of the system's CAs.
        raise InvalidOption("VERIFY_CA requires ssl_ca=PATH. To trust the system's CAs, use ssl-mode=VERIFY_IDENTITY.")
    verify = mode != "require" or ca is not None
    return create_ssl_context(verify=verify, check_hostname=mode == "verify", ca=ca, certificate=certificate, key=key)
