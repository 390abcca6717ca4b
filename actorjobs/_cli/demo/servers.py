"""Real SMTP and HTTP servers for the demo that reject requests for a few seconds.

Both listen on free local ports and record what they receive.
"""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from zlib import crc32

from aiosmtpd.smtp import SMTP, Envelope, Session

GREYLISTED_SECONDS = 4.0
DOWN_SECONDS = 3.0
GREYLIST_ONE_IN = 5
MAX_REJECTIONS = 4
"""The limit per recipient, which keeps an email from running out of attempts."""
UNSUBSCRIBED_ONE_IN = 40


class MailServer:
    """An SMTP handler that initially greylists one in five recipients."""

    def __init__(self) -> None:
        self.delivered: Counter[str] = Counter()
        self.rejected: Counter[str] = Counter()
        self.sessions: set[Session] = set()
        """The connections that have delivered mail."""
        self.keep_greylisting = False
        """Whether to greylist beyond the usual period."""
        self._available_at = 0.0

    async def handle_RCPT(
        self, server: SMTP, session: Session, envelope: Envelope, address: str, options: list[str]
    ) -> str:
        self._available_at = self._available_at or time.monotonic() + GREYLISTED_SECONDS
        is_greylisting = self.keep_greylisting or time.monotonic() < self._available_at
        is_listed = crc32(address.encode()) % GREYLIST_ONE_IN == 0 and self.rejected[address] < MAX_REJECTIONS
        if is_greylisting and is_listed:
            self.rejected[address] += 1
            return "451 4.7.1 Greylisted, try again later"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server: SMTP, session: Session, envelope: Envelope) -> str:
        self.sessions.add(session)
        self.delivered.update(envelope.rcpt_tos)
        return "250 Message accepted"


class WebServer(ThreadingHTTPServer):
    """A webhook server that returns 503 at first, and 410 for unsubscribed users."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _WebhookHandler)
        self.accepted: Counter[str] = Counter()
        self.unsubscribed: set[str] = set()
        self.rejected = 0
        self.reject_next = 0
        """The number of upcoming requests to reject, even after the initial outage."""
        self._lock = threading.Lock()
        self._available_at = 0.0

    def respond(self, email: str) -> int:
        with self._lock:
            self._available_at = self._available_at or time.monotonic() + DOWN_SECONDS
            if self.reject_next or time.monotonic() < self._available_at:
                self.reject_next = max(self.reject_next - 1, 0)
                self.rejected += 1
                return 503
            if crc32(email.encode()) % UNSUBSCRIBED_ONE_IN == 0:
                self.unsubscribed.add(email)
                return 410
            self.accepted[email] += 1
            return 204


class _WebhookHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: WebServer  # pyright: ignore[reportIncompatibleVariableOverride] - always a WebServer

    def do_POST(self) -> None:
        body: dict[str, Any] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(self.server.respond(body["email"]))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress request logging."""


@dataclass(frozen=True)
class Servers:
    """Both servers and their ports."""

    mail: MailServer
    smtp_port: int
    web: WebServer


@asynccontextmanager
async def running_servers() -> AsyncGenerator[Servers]:
    """Run both servers for the duration of the block."""
    mail = MailServer()
    web = WebServer()
    listener = await asyncio.get_running_loop().create_server(
        lambda: SMTP(mail, hostname="localhost", enable_SMTPUTF8=True), "127.0.0.1", 0
    )
    threading.Thread(target=web.serve_forever, daemon=True).start()
    try:
        smtp_port: int = listener.sockets[0].getsockname()[1]
        yield Servers(mail=mail, smtp_port=smtp_port, web=web)
    finally:
        listener.close()
        web.shutdown()
        web.server_close()
