from __future__ import annotations

import pytest

from actorjobs._brokers.rabbitmq.replies import is_capacity_limit, is_channel_limit, is_node_down, parse_mismatch


@pytest.mark.parametrize(
    "reply",
    [
        "NOT_ALLOWED - access to vhost '/' refused for user 'ada': connection limit (5) is reached",
        "PRECONDITION_FAILED - cannot declare queue 'work': queue limit in vhost '/' (5) is reached",
        "PRECONDITION_FAILED - cannot declare exchange 'delay': exchange limit of 5 is reached",
    ],
)
def test_limit_on_resources_is_not_a_channel_limit(reply: str) -> None:
    assert is_capacity_limit(reply)
    assert not is_channel_limit(reply)


@pytest.mark.parametrize(
    "reply",
    [
        "NOT_ALLOWED - number of channels opened for user 'ada' has reached the maximum allowed user limit of (2)",
        "NOT_ALLOWED - reached maximum (1) of consumers per channel",
    ],
)
def test_limit_on_channels_or_consumers_is_also_a_capacity_limit(reply: str) -> None:
    assert is_capacity_limit(reply)
    assert is_channel_limit(reply)


def test_refused_access_is_not_a_limit() -> None:
    assert not is_capacity_limit("NOT_ALLOWED - access to vhost '/' refused for user 'ada'")


def test_node_that_is_down_differs_from_a_missing_queue() -> None:
    assert is_node_down("NOT_FOUND - home node 'rabbit@b' of durable queue 'work' in vhost '/' is down or inaccessible")
    assert is_node_down("NOT_FOUND - failed to perform operation on queue 'work' in vhost '/' due to timeout")
    assert is_node_down("NOT_FOUND - queue 'work' in vhost '/' process is stopped by supervisor")
    assert is_node_down("NOT_FOUND - queue 'work' in vhost '/' has crashed and failed to restart")
    assert not is_node_down("NOT_FOUND - no queue 'work' in vhost '/'")


@pytest.mark.parametrize(
    ("values", "expected", "actual"),
    [
        ("received '10' but current is '5'", "10", "5"),
        ("received the value '10' of type 'signedint' but current is none", "10", "none"),
        ("received none but current is the value '5' of type 'long'", "none", "5"),
    ],
)
def test_mismatch_names_the_argument_and_both_values(values: str, expected: str, actual: str) -> None:
    reply = f"PRECONDITION_FAILED - inequivalent arg 'x-message-ttl' for queue 'work' in vhost '/': {values}"
    assert parse_mismatch(reply) == ("x-message-ttl", expected, actual)


def test_other_failed_precondition_is_not_a_mismatch() -> None:
    assert parse_mismatch("PRECONDITION_FAILED - invalid arg 'x-overflow' for queue 'work'") is None
