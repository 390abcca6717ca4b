"""Translate libpq's TLS options for asyncpg, without ever weakening them."""

from __future__ import annotations

import os
from typing import Any
from urllib.parse import urlencode

from actorjobs._store.backends.url_options import create_ssl_context, pop_choice, pop_file
from actorjobs.errors import InvalidOption

_OPTIONAL_MODES = ("disable", "allow", "prefer")
_MODES = (*_OPTIONAL_MODES, "require", "verify-ca", "verify-full")
_DEFAULT_ROOT_CERTIFICATE = "~/.postgresql/root.crt"


def pop_tls_options(query: dict[str, Any]) -> dict[str, Any]:
    """Remove the TLS options from a URL's query and return asyncpg's arguments.

    Raises:
        InvalidOption: An option is invalid or contradicts another.
    """
    if root := os.environ.get("PGSSLROOTCERT"):
        query.setdefault("sslrootcert", root)
    mode = _pop_mode(query)
    # asyncpg has no channel binding. Verifying the certificate stops the same attack.
    needs_binding = pop_choice(query, "channel_binding", ("disable", "prefer", "require")) == "require"
    if needs_binding:
        query.setdefault("sslrootcert", "system")
    uses_system_roots = query.get("sslrootcert") == "system"
    if needs_binding or uses_system_roots:
        if mode in _OPTIONAL_MODES:
            option = "channel_binding=require" if needs_binding else "sslrootcert=system"
            raise InvalidOption(f"{option} cannot be combined with sslmode={mode}. Use sslmode=verify-full.")
        mode = "verify-full"
    if uses_system_roots:
        del query["sslrootcert"]
    values = {name: pop_file(query, name) for name in ("sslrootcert", "sslcrl", "sslcert", "sslkey")}
    values["sslpassword"] = query.pop("sslpassword", None)
    negotiation = pop_choice(query, "sslnegotiation", ("postgres", "direct"))
    if mode is None and values["sslrootcert"]:
        mode = "verify-ca"  # In its default mode, asyncpg would ignore the file.
    if negotiation == "direct" and mode in (None, *_OPTIONAL_MODES):
        raise InvalidOption("sslnegotiation=direct requires sslmode=require, verify-ca, or verify-full.")
    options: dict[str, Any] = {} if negotiation is None else {"direct_tls": negotiation == "direct"}
    if uses_system_roots:  # asyncpg would take "system" for a file name.
        context = create_ssl_context(
            crl=values["sslcrl"], certificate=values["sslcert"], key=values["sslkey"], password=values["sslpassword"]
        )
        context.set_alpn_protocols(["postgresql"])
        return options | {"ssl": context}
    has_root = values["sslrootcert"] or os.path.exists(os.path.expanduser(_DEFAULT_ROOT_CERTIFICATE))
    if mode in ("verify-ca", "verify-full") and not has_root:
        raise InvalidOption(
            f"sslmode={mode} requires a root certificate, and {_DEFAULT_ROOT_CERTIFICATE} does not exist. Add "
            "sslrootcert=system to the database URL to trust the system's CAs, or sslrootcert=PATH for your "
            "provider's CA file."
        )
    if given := {name: value for name, value in values.items() if value}:
        options["dsn"] = f"postgresql://?{urlencode(given)}"  # asyncpg has no arguments for these.
    return options if mode is None else options | {"ssl": mode}


def _pop_mode(query: dict[str, Any]) -> str | None:
    """Remove `sslmode` and its alias `ssl`, which SQLAlchemy and node-postgres use."""
    mode = pop_choice(query, "sslmode", _MODES)
    alias = pop_choice(query, "ssl", (*_MODES, "true", "false"))
    if alias == "true" and mode not in _OPTIONAL_MODES:
        if mode is None:
            query.setdefault("sslrootcert", "system")
        return mode or "verify-full"
    if alias == "false":
        alias = "disable"
    if mode and alias and mode != alias:
        raise InvalidOption(f"ssl= contradicts sslmode={mode} in the database URL. Remove one of them.")
    return mode or alias or os.environ.get("PGSSLMODE") or None
