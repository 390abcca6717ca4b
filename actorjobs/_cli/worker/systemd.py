"""Tells systemd how the service is doing, with the protocol of sd_notify(3)."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from types import TracebackType
from typing import Self

logger = logging.getLogger("actorjobs.worker")


class SystemdNotifier:
    """Sends states to the socket in NOTIFY_SOCKET, and heartbeats at twice the rate that the watchdog needs.

    It does nothing if systemd has not started this process. The variables of systemd are removed from the environment:
    child processes are not the service. The event loop itself sends the heartbeats, so they stop if it is blocked.
    """

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        microseconds, process = os.environ.pop("WATCHDOG_USEC", ""), os.environ.pop("WATCHDOG_PID", "")
        is_watched = microseconds.isdigit() and process in ("", str(os.getpid()))
        self.heartbeat_interval = int(microseconds) / 2_000_000 if self._address and is_watched else 0.0
        self._next_beat: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        if self.heartbeat_interval > 0:
            self._beat()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._next_beat is not None:
            self._next_beat.cancel()

    def ready(self, status: str) -> None:
        """The service has started. `systemctl status` shows the text."""
        self._send("READY=1", f"STATUS={status}")

    def stopping(self, status: str) -> None:
        """The service is about to end."""
        self._send("STOPPING=1", f"STATUS={status}")

    def heartbeat(self) -> None:
        """One heartbeat, if any are wanted. A process without an event loop has to call this every `heartbeat_interval`."""
        if self.heartbeat_interval > 0:
            self._send("WATCHDOG=1")

    def _beat(self) -> None:
        self.heartbeat()
        self._next_beat = asyncio.get_running_loop().call_later(self.heartbeat_interval, self._beat)

    def _send(self, *lines: str) -> None:
        if not self._address:
            return
        # The name of an abstract socket is written with @ for the zero byte that it begins with.
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as client:
                client.sendto("\n".join(lines).encode(), address)
        except OSError as error:
            logger.warning("could not tell systemd %s: %s", lines[0], error)
