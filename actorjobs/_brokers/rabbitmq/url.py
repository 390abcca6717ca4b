"""The address of the broker: `amqp[s]://user:password@host[:port][,host[:port]...]/vhost?option=value`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlencode

from actorjobs.errors import InvalidOption

SCHEMES = {"amqp": 5672, "amqps": 5671}
FILES = ("cafile", "capath", "certfile", "keyfile")
OPTIONS = (*FILES, "no_verify_ssl")
"""The options after the question mark: files for TLS, and the one that turns verification off."""

HEARTBEAT_SECONDS = 10
"""Three missed heartbeats mean a dead connection. (The driver's default would take three minutes.)"""

_PARTS = re.compile(r"(?:([^:/?#]+):)?(?://([^/?#]*))?([^?#]*)(?:\?([^#]*))?(?:#(.*))?", re.DOTALL)
"""From RFC 3986, appendix B. Python's `urlsplit` refuses several hosts if one is an IPv6 address, since early 2025."""
_HOST = re.compile(r"(?P<name>\[[0-9a-fA-F:.]+\]|[^\[\]:/@\s]+)(?::(?P<port>\d{1,5}))?")


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerUrl:
    """One broker, or a cluster of several hosts. Its text never shows the password."""

    scheme: str
    hosts: tuple[tuple[str, int], ...]
    user: str
    password: str = field(repr=False)
    vhost: str
    options: Mapping[str, str]

    def url(self, host: str, port: int) -> str:
        """The address of one host for the driver, with the password."""
        login = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}"
        options = urlencode({**self.options, "heartbeat": HEARTBEAT_SECONDS})
        return f"{self.scheme}://{login}@{host}:{port}/{quote(self.vhost, safe='')}?{options}"

    @property
    def missing_files(self) -> list[str]:
        """The options that name a missing file or folder."""
        files = [(name, path) for name, path in self.options.items() if name in FILES]
        return [f"{name}={path}" for name, path in files if not Path(path).exists()]

    def __str__(self) -> str:
        hosts = ",".join(f"{host}:{port}" for host, port in self.hosts)
        return f"{self.scheme}://{quote(self.user, safe='')}:***@{hosts}/{quote(self.vhost, safe='')}"


def parse_broker_url(text: str) -> BrokerUrl:
    """The broker at this address. `InvalidOption` without the password if it is invalid."""
    shape = "amqp://user:password@host:5672,otherhost:5672/vhost"
    found = _PARTS.fullmatch(text)
    assert found is not None, "it matches any text"
    scheme, authority, path, query, fragment = (part or "" for part in found.groups())
    scheme = scheme.lower()
    if "@" in f"{path}?{query}#{fragment}" or authority.count("@") > 1:
        # if it were split in the wrong place, a part of the password would be shown
        raise InvalidOption(
            "broker address: an @ in the wrong place; in a password write @ as %40, / as %2F, ? as %3F and # as %23"
        )
    if scheme not in SCHEMES:
        raise InvalidOption(f"broker address: RabbitMQ is the only broker, as in {shape}; 'embedded' means none")
    login, _, hosts = authority.rpartition("@")
    user, has_password, password = login.partition(":")
    given = dict(parse_qsl(query, keep_blank_values=True))
    for name in given:
        if name not in OPTIONS:
            raise InvalidOption(f"broker address: an unknown option; there are {', '.join(OPTIONS)}")
    if given.get("no_verify_ssl", "0") not in ("0", "1"):
        raise InvalidOption("broker address: no_verify_ssl is 0 or 1")
    if given and scheme != "amqps":
        raise InvalidOption("broker address: its options are about TLS, so its scheme must be amqps")
    return BrokerUrl(
        scheme=scheme,
        hosts=tuple(_host(one, SCHEMES[scheme]) for one in hosts.split(",")),
        user=unquote(user) or "guest",
        password=unquote(password) if has_password else "guest",
        vhost=unquote(path[1:]) or "/",
        options=given,
    )


def _host(text: str, default_port: int) -> tuple[str, int]:
    found = _HOST.fullmatch(text)
    if found is None or not 0 < int(found["port"] or default_port) < 65536:
        raise InvalidOption("broker address: each host is a name or an address, if needed with a port, as in host:5672")
    return found["name"], int(found["port"] or default_port)
