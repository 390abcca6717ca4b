from __future__ import annotations

from pathlib import Path

import pytest

from actorjobs._brokers.rabbitmq import BrokerUrl, parse_broker_url
from actorjobs._support.url_source import UrlSource
from actorjobs.errors import BrokerUnavailable, InvalidOption
from tests.support.waiting import TIMEOUT_SECONDS

CANARY = "secret-canary"


def test_parses_a_simple_url() -> None:
    url = parse_broker_url("amqp://u:p@broker/")
    assert (url.hosts, url.user, url.password, url.vhost) == ((("broker", 5672),), "u", "p", "/")


def test_parses_multiple_hosts_ports_and_a_virtual_host() -> None:
    url = parse_broker_url("amqps://user:p%40ss%2F@a:1,b,[::1]:3/my%2Fhost?cafile=/etc/ca.pem")
    assert url.hosts == (("a", 1), ("b", 5671), ("[::1]", 3))
    assert (url.password, url.vhost) == ("p@ss/", "my/host")
    assert url.url("a", 1) == "amqps://user:p%40ss%2F@a:1/my%2Fhost?cafile=%2Fetc%2Fca.pem&heartbeat=10"


def test_omitted_parts_use_rabbitmq_defaults() -> None:
    url = parse_broker_url("amqp://localhost")
    assert (url.user, url.password, url.vhost) == ("guest", "guest", "/")


def test_str_and_repr_redact_the_password() -> None:
    url = parse_broker_url(f"amqp://u:{CANARY}@h1,h2/v")
    assert str(url) == "amqp://u:***@h1:5672,h2:5672/v"
    assert CANARY not in repr(url)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("redis://u:secret-canary@h", "Expected a RabbitMQ URL"),
        ("amqp://u:secret-canary@", "Expected each host"),
        ("amqp://u:secret-canary@h:99999", "Expected each host"),
        ("amqp://u:secret-canary@h:0", "Expected each host"),
        ("amqp://u:secret-canary@h:x", "Expected each host"),
        ("amqp://u:secret-canary@h1,,h2", "Expected each host"),
        ("amqps://u:secret-canary@h?hartbeat=1", "Unknown option 'hartbeat' in the broker URL"),
        ("amqp://u@h?password:secret-canary", "Unknown option"),
        ("amqp://u:hush?secret-canary", "Expected each host"),
        ("amqp://u:secret-canary@h?heartbeat=65535", "heartbeat must be an integer from 0 to 65534"),
        ("amqp://u:secret-canary@h?connection_timeout=5s", "connection_timeout must be an integer"),
        ("amqp://u:secret-canary@h?channel_max=-1", "channel_max must be an integer"),
        ("amqps://u:hush?secret-canary@h/", "encode '@' as %40"),
        ("amqp://u:hush#secret-canary@h/", "'#' as %23"),
        ("amqp://u:hush/secret-canary@h/", "'/' as %2F"),
        ("amqp://u:hush@secret-canary@h/", "'@' as %40"),
        ("amqp://u:secret-canary@h?cafile=/x", "amqps"),
        ("amqps://u:secret-canary@h?no_verify_ssl=false", "0 or 1"),
        ("amqp://u:secret-canary@[::1", "Expected each host in the broker URL"),
        ("embeded", "embedded"),
    ],
)
def test_rejects_invalid_url_without_leaking_the_password(text: str, message: str) -> None:
    with pytest.raises(InvalidOption, match=message) as caught:
        parse_broker_url(text)
    assert CANARY not in str(caught.value)


@pytest.mark.parametrize("port", [1, 65535])
def test_accepts_the_whole_range_of_ports(port: int) -> None:
    assert parse_broker_url(f"amqp://h:{port}").hosts == (("h", port),)


@pytest.mark.parametrize("text", ["amqp://h:65536", "amqps://h?heartbeat=", "amqps://h?no_verify_ssl="])
def test_rejects_a_port_out_of_range_and_blank_options(text: str) -> None:
    with pytest.raises(InvalidOption):
        parse_broker_url(text)


def test_scheme_is_case_insensitive_and_the_login_is_percent_encoded() -> None:
    url = parse_broker_url("AMQPS://a%2Fb:c:d@h?no_verify_ssl=1")
    assert (url.user, url.password) == ("a/b", "c:d")
    assert url.url("h", 1) == "amqps://a%2Fb:c%3Ad@h:1/%2F?no_verify_ssl=1&heartbeat=10"
    assert str(url) == "amqps://a%2Fb:***@h:5671/%2F"


def test_empty_password_is_not_replaced_with_the_default() -> None:
    assert parse_broker_url("amqp://u:@h").password == ""
    assert parse_broker_url("amqp://u@h").password == "guest"


def test_lists_the_tls_files_that_are_missing(tmp_path: Path) -> None:
    url = parse_broker_url(f"amqps://h?capath={tmp_path}&certfile=/no/cert&keyfile=/no/key&no_verify_ssl=0")
    assert url.missing_files == ["certfile=/no/cert", "keyfile=/no/key"]


def renewable(renewed: str) -> BrokerUrl:
    source = UrlSource("broker", lambda: renewed, "the broker= function")
    return parse_broker_url(source.set_loaded("amqps://old:old@a,b/v?certfile=/old&no_verify_ssl=0"))


async def test_renewal_may_change_the_login_the_files_and_the_order_of_hosts() -> None:
    url = await renewable("amqps://new:secret@b,a/v?certfile=/new&no_verify_ssl=0").renew(TIMEOUT_SECONDS)
    assert (url.user, url.password, url.options["certfile"]) == ("new", "secret", "/new")


@pytest.mark.parametrize(
    ("renewed", "part"),
    [
        ("amqp://a:5671,b:5671/v", "scheme and options"),
        ("amqps://a,c/v?certfile=/old&no_verify_ssl=0", "hosts"),
        ("amqps://a,b/w?certfile=/old&no_verify_ssl=0", "virtual host"),
        ("amqps://a,b/v?certfile=/old&no_verify_ssl=1", "options"),
    ],
)
async def test_renewal_cannot_change_the_target(renewed: str, part: str) -> None:
    with pytest.raises(BrokerUnavailable, match=rf"differs in its {part}\."):
        await renewable(renewed).renew(TIMEOUT_SECONDS)
