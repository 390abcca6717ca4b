from __future__ import annotations

import pytest

from actorjobs._brokers.rabbitmq import parse_broker_url
from actorjobs.errors import InvalidOption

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
        ("amqps://u:secret-canary@h?heartbeat=1", "Unknown option"),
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
