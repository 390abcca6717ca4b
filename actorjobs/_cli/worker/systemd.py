"""Report the service's status to systemd with the sd_notify(3) protocol."""

from __future__ import annotations

import asyncio
import logging
import os
from typing import Self

from actorjobs._support import platform

logger = logging.getLogger("actorjobs.worker")


class SystemdNotifier:
    """A client for `NOTIFY_SOCKET` that sends status updates and watchdog heartbeats.

    It does nothing unless systemd started this process. It removes systemd's variables
    from the environment so that child processes do not report as the service.

    Heartbeats are sent at twice the required rate. They come from the event loop, so
    they stop if the loop is blocked.
    """

    def __init__(self) -> None:
        self._address = os.environ.pop("NOTIFY_SOCKET", "")
        microseconds = os.environ.pop("WATCHDOG_USEC", "")
        pid = os.environ.pop("WATCHDOG_PID", "")
        is_watched = microseconds.isdigit() and pid in ("", str(os.getpid()))
        self.heartbeat_interval = int(microseconds) / 2_000_000 if self._address and is_watched else 0.0
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Self:
        if self.heartbeat_interval > 0:
            self._heartbeat_and_reschedule()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def ready(self, status: str) -> None:
        """Report that the service has started. `systemctl status` displays `status`."""
        self._send("READY=1", f"STATUS={status}")

    def stopping(self, status: str) -> None:
        """Report that the service is shutting down."""
        self._send("STOPPING=1", f"STATUS={status}")

    def heartbeat(self) -> None:
        """Send a heartbeat if the watchdog is enabled.

        A process without an event loop must call this every `heartbeat_interval`
        seconds.
        """
        if self.heartbeat_interval > 0:
            self._send("WATCHDOG=1")

    def _heartbeat_and_reschedule(self) -> None:
        self.heartbeat()
        self._timer = asyncio.get_running_loop().call_later(self.heartbeat_interval, self._heartbeat_and_reschedule)

    def _send(self, *lines: str) -> None:
        if not self._address:
            return
        # A leading @ stands for the null byte that starts an abstract socket's name.
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        try:
            with platform.create_unix_datagram_socket() as client:
                client.sendto("\n".join(lines).encode(), address)
        except OSError as error:
            logger.warning("Failed to send %s to systemd: %s", lines[0], error)
