"""Ports for servers of the tests."""

from __future__ import annotations

import random
import socket
from contextlib import suppress


def free_port() -> int:
    """A free port, after which the next one is free too. They stay the server's own over restarts: outgoing connections
    never get one below 30000."""
    while True:
        port = random.SystemRandom().randrange(20000, 30000, 2)
        with suppress(OSError), socket.create_server(("", port)), socket.create_server(("", port + 1)):
            return port
