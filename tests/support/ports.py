"""Port allocation for test servers."""

from __future__ import annotations

import random
import socket
from contextlib import suppress


def free_port() -> int:
    """Return a free port whose successor is also free.

    Ports below 30000 are outside the ephemeral range, so an outgoing connection cannot
    take them while a server restarts.
    """
    while True:
        port = random.SystemRandom().randrange(20000, 30000, 2)
        with suppress(OSError), socket.create_server(("", port)), socket.create_server(("", port + 1)):
            return port


def list_loopback_hosts() -> list[str]:
    """Return this host's loopback addresses, formatted for URLs."""
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return ["127.0.0.1", "[::1]"]
    return ["127.0.0.1"]
