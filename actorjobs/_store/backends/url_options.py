"""URL options that several database servers have in common."""

from __future__ import annotations

import os
import ssl
from collections.abc import Collection, Sequence
from typing import Any

from sqlalchemy.engine import URL

from actorjobs._support.url_options import describe_option
from actorjobs.errors import InvalidOption


def read_options(url: URL, scheme: str, *, repeatable: Collection[str] = ()) -> dict[str, Any]:
    """Return a copy of the options in a server's URL.

    Raises:
        InvalidOption: The URL has no database name, or repeats an option.
    """
    if not url.database:
        raise InvalidOption(f"The database URL has no database name. Expected {scheme}://user:password@host/database.")
    for name, value in url.query.items():
        if isinstance(value, tuple) and name not in repeatable:
            raise InvalidOption(f"The option {describe_option(name)} appears more than once in the database URL.")
    return dict(url.query)


def check_no_other_options(query: dict[str, Any], known: Sequence[str]) -> None:
    """Reject the options that remain after all known ones have been removed."""
    if query:
        raise InvalidOption(f"Unknown option {min(query)!r} in the database URL. Expected one of: {', '.join(known)}.")


def pop_choice(query: dict[str, Any], name: str, choices: Collection[str]) -> str | None:
    value: str | None = query.pop(name, None)
    if value is not None and value not in choices:
        raise InvalidOption(f"{name} must be one of: {', '.join(choices)}. Got {describe_option(value)}.")
    return value


def pop_connect_timeout(query: dict[str, Any]) -> int | None:
    """Remove `connect_timeout` and return it in seconds, or `None` if it is unset or 0."""
    value: str = query.pop("connect_timeout", "0")
    if not (value.isdecimal() and len(value) <= 5):
        raise InvalidOption(f"connect_timeout must be 0 to 99999 whole seconds. Got {describe_option(value)}.")
    return int(value) or None


def pop_file(query: dict[str, Any], name: str) -> str | None:
    path: str | None = query.pop(name, None)
    # The path is not quoted, because a key may have been pasted in its place.
    if path is not None and not (os.path.isfile(path) and os.access(path, os.R_OK)):
        raise InvalidOption(f"{name} in the database URL must be the path of a readable file. Check the path.")
    return path


def create_ssl_context(
    *,
    verify: bool = True,
    check_hostname: bool = True,
    ca: str | None = None,
    crl: str | None = None,
    certificate: str | None = None,
    key: str | None = None,
    password: str | None = None,
) -> ssl.SSLContext:
    """Create a client context that trusts the file `ca`, or else the system's CAs."""
    if key is not None and certificate is None:
        raise InvalidOption("The database URL has a client key but no client certificate. Set both.")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = verify and check_hostname
    try:
        if not verify:
            context.verify_mode = ssl.CERT_NONE
        elif ca is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(ca)
        if crl is not None:
            context.load_verify_locations(crl)
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
        if certificate is not None:
            # Without a callback, OpenSSL would prompt for the password.
            context.load_cert_chain(certificate, key, lambda: password or "")
    except OSError as error:
        raise InvalidOption(
            f"Cannot load the TLS files in the database URL: {error}. Expected PEM files, and the key's password if "
            "it is encrypted."
        ) from None
    return context
