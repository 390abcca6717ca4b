"""Parse broker URLs.

The format is `amqp[s]://user:password@host[:port][,host[:port]...]/vhost?option=value`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlencode

from actorjobs._support.url_options import describe_option, pop_integer
from actorjobs._support.url_source import UrlSource, get_source
from actorjobs.errors import InvalidOption

SCHEMES = {"amqp": 5672, "amqps": 5671}
FILES = ("cafile", "capath", "certfile", "keyfile")
TLS_OPTIONS = (*FILES, "no_verify_ssl")
OPTIONS = ("heartbeat", "connection_timeout", "channel_max", *TLS_OPTIONS)

HEARTBEAT_SECONDS = 10
"""The default AMQP heartbeat interval.

A connection is dead after three missed heartbeats, which would take three minutes with
the driver's default.
"""

_URL = re.compile(r"(?:([^:/?#]+):)?(?://([^/?#]*))?([^?#]*)(?:\?([^#]*))?(?:#(.*))?", re.DOTALL)
"""The URL pattern from RFC 3986, appendix B.

Since early 2025, `urlsplit` rejects a list of hosts that includes an IPv6 address.
"""
_HOST = re.compile(r"(?P<name>\[[0-9a-fA-F:.]+\]|[^\[\]:/@\s]+)(?::(?P<port>\d{1,5}))?")


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerUrl:
    """The URL of a broker or cluster. Its `str` and `repr` omit the password."""

    scheme: str
    hosts: tuple[tuple[str, int], ...]
    user: str
    password: str = field(repr=False)
    publisher: str | None
    """The `user_id` of job messages, or `None` if the login is only an OAuth 2 token."""
    vhost: str
    options: Mapping[str, str]
    """The TLS options."""
    heartbeat_seconds: int
    connect_timeout_seconds: float | None
    channel_max: int | None
    source: UrlSource | None = field(repr=False, compare=False)

    async def renew(self, timeout: float) -> BrokerUrl:
        """Return this URL with the current credentials.

        Raises:
            BrokerUnavailable: The source failed, or more than the credentials changed.
        """
        if self.source is None:
            return self
        return await self.source.renew(self, parse=parse_broker_url, target=_get_target, timeout=timeout)

    def url(self, host: str, port: int) -> str:
        """Return the driver's URL for one host, including the password."""
        login = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}"
        options = urlencode({**self.options, "heartbeat": self.heartbeat_seconds})
        return f"{self.scheme}://{login}@{host}:{port}/{quote(self.vhost, safe='')}?{options}"

    @property
    def missing_files(self) -> list[str]:
        """The options that point to a missing file or directory."""
        files = [(name, path) for name, path in self.options.items() if name in FILES]
        return [f"{name}={path}" for name, path in files if not Path(path).exists()]

    def __str__(self) -> str:
        hosts = ",".join(f"{host}:{port}" for host, port in self.hosts)
        return f"{self.scheme}://{quote(self.user, safe='')}:***@{hosts}/{quote(self.vhost, safe='')}"


def parse_broker_url(text: str) -> BrokerUrl:
    """Parse a broker URL.

    Raises:
        InvalidOption: The URL is invalid. The message never includes the password.
    """
    example = "amqp://user:password@host:5672,otherhost:5672/vhost"
    match = _URL.fullmatch(text.strip())
    assert match is not None, "The pattern matches any string."
    scheme, authority, path, query, fragment = match.groups(default="")
    scheme = scheme.lower()
    if scheme == "pyamqp":  # Celery's name for the same protocol.
        scheme = "amqp"
    if "@" in f"{path}?{query}#{fragment}" or authority.count("@") > 1:
        # Splitting at the wrong "@" would expose part of the password in messages.
        raise InvalidOption(
            "The broker URL contains a misplaced '@'. "
            "In a password, encode '@' as %40, '/' as %2F, '?' as %3F and '#' as %23."
        )
    if scheme not in SCHEMES:
        raise InvalidOption(
            f"Unsupported broker URL. Expected a RabbitMQ URL such as {example}, or 'embedded' for no broker."
        )
    login, _, addresses = authority.rpartition("@")
    hosts = tuple(_parse_host(host, SCHEMES[scheme]) for host in addresses.split(","))
    user, has_password, password = login.partition(":")
    is_token = bool(password) and not user
    user = unquote(user) or "guest"
    options = dict(parse_qsl(query, keep_blank_values=True))
    for name in options:
        if name not in OPTIONS:
            raise InvalidOption(
                f"Unknown option {describe_option(name)} in the broker URL. Expected one of: {', '.join(OPTIONS)}."
            )
    heartbeat_seconds = pop_integer(options, "heartbeat", 65534)  # The driver reads 65535 as 0.
    timeout_ms = pop_integer(options, "connection_timeout", 2**31 - 1)
    channel_max = pop_integer(options, "channel_max", 65535)
    if options.get("no_verify_ssl", "0") not in ("0", "1"):
        raise InvalidOption("Expected no_verify_ssl in the broker URL to be 0 or 1.")
    if options and scheme != "amqps":
        raise InvalidOption("The broker URL has TLS options, so its scheme must be amqps.")
    return BrokerUrl(
        scheme=scheme,
        hosts=hosts,
        user=user,
        password=unquote(password) if has_password else "guest",
        publisher=None if is_token else user,
        vhost=unquote(path[1:]) or "/",
        options=options,
        heartbeat_seconds=HEARTBEAT_SECONDS if heartbeat_seconds is None else heartbeat_seconds,
        connect_timeout_seconds=timeout_ms / 1000 if timeout_ms else None,
        channel_max=channel_max or None,
        source=get_source(text),
    )


def _get_target(url: BrokerUrl) -> dict[str, object]:
    options = {name: (None if name in FILES else value) for name, value in url.options.items()}
    return {"scheme": url.scheme, "hosts": set(url.hosts), "virtual host": url.vhost, "options": options}


def _parse_host(text: str, default_port: int) -> tuple[str, int]:
    match = _HOST.fullmatch(text)
    if match is not None:
        port = int(match["port"]) if match["port"] else default_port
        if 0 < port < 65536:
            return match["name"], port
    raise InvalidOption(
        "Expected each host in the broker URL to be a hostname or IP address with an optional port, such as host:5672."
    )
