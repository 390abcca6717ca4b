"""Interpret RabbitMQ's reply texts, where the reply code is ambiguous.

An AMQP error has no other details. No other module may match its text.
"""

from __future__ import annotations

import re

_RESOURCE_LIMIT = re.compile(r"(connection|queue|exchange) limit .* is reached")
_CHANNEL_LIMIT = re.compile(r"number of channels opened .* has reached|reached maximum .* consumers per channel")
# RabbitMQ 3.10 names the home node. RabbitMQ 4 reports a stopped process after a shutdown, and a timeout after a kill.
_NODE_DOWN = re.compile(
    r"home node|is stopped by supervisor|failed to perform operation on queue .* due to timeout"
    r"|has crashed and failed to restart"
)
_REFUSED_EXCHANGE = re.compile(r"access to exchange '(?P<name>[^']+)'")
_INEQUIVALENT = re.compile(
    r"inequivalent arg '(?P<argument>[^']+)'.*received (?:the value )?(?P<expected>.*?)(?: of type '[^']+')? "
    r"but current is (?:the value )?(?P<actual>.*?)(?: of type '[^']+')?$"
)


def is_capacity_limit(reply: str) -> bool:
    """Return `True` for a capacity limit, which has the same code as a permanent error."""
    return bool(_RESOURCE_LIMIT.search(reply)) or is_channel_limit(reply)


def is_channel_limit(reply: str) -> bool:
    """Return `True` for a limit on channels or consumers, which closes the connection."""
    return bool(_CHANNEL_LIMIT.search(reply))


def is_node_down(reply: str) -> bool:
    """Return `True` if a queue's node or process is down, which has the same code as a missing queue."""
    return bool(_NODE_DOWN.search(reply))


def is_mismatch(reply: str, argument: str) -> bool:
    """Return `True` if this argument differs, even if RabbitMQ has truncated a long reply."""
    return f"inequivalent arg '{argument}'" in reply


def parse_refused_exchange(reply: str) -> str | None:
    """Return the name of the exchange to which access was refused, if any."""
    match = _REFUSED_EXCHANGE.search(reply)
    return None if match is None else match["name"]


def parse_mismatch(reply: str) -> tuple[str, str, str] | None:
    """Return the name, expected value, and actual value of an argument that differs."""
    match = _INEQUIVALENT.search(reply)
    if match is None:
        return None
    return match["argument"], match["expected"].strip("'"), match["actual"].strip("'")
