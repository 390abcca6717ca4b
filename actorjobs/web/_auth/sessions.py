"""Sessions of people who have signed in with a token, and what happens to wrong tokens."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import time
from collections import Counter
from datetime import timedelta
from hashlib import sha256
from typing import Final

from starlette.requests import Request

from actorjobs._model.principal import Via, acting_as
from actorjobs._runtime import Runtime
from actorjobs._store.admin.audit import truncate_name
from actorjobs.errors import ActorJobsError
from actorjobs.web._auth.permissions import Tokens, User

logger = logging.getLogger("actorjobs.dashboard")

COOKIE: Final = "actorjobs_session"
FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS = 0.1, 5.0
WINDOW_SECONDS: Final = 3600.0
"""Wrong tokens are counted for so long."""
MOST_ADDRESSES: Final = 1000
MOST_WAITING: Final = 100
MOST_ENTRIES: Final = 100
_FORWARDED_HTTPS = re.compile(r'proto="?https', re.IGNORECASE)


class Sessions:
    """A session is a random id in a cookie. It ends with sign-out, after its lifetime, and with its token."""

    def __init__(self, runtime: Runtime, tokens: Tokens, lifetime: timedelta) -> None:
        self._runtime = runtime
        self._tokens = tokens
        self._lifetime = lifetime

    async def begin(self, request: Request, token: str) -> str | None:
        """The id of a new session. None if nobody has this token."""
        user = self._tokens.user(token)
        if user is None:
            return None
        session_id = secrets.token_urlsafe(32)
        with acting_as(user.name, via="dashboard"):
            await self._runtime.audit.record("sign in", f"from {client_address(request)}")
        proof = self._tokens.token_mac(token, session_id)
        await self._runtime.store.sessions.begin(_digest(session_id), truncate_name(user.name), proof, self._lifetime)
        return session_id

    async def user(self, request: Request) -> User | None:
        """Who has the session of this request, with the rights that their token has now."""
        session_id = request.cookies.get(COOKIE)
        found = await self._runtime.store.sessions.find(_digest(session_id)) if session_id else None
        return self._tokens.verify_mac(session_id, found[1]) if session_id and found else None

    async def end(self, request: Request) -> None:
        """End the session of this request, if it has one."""
        digest = _digest(request.cookies.get(COOKIE, ""))
        if found := await self._runtime.store.sessions.find(digest):
            await self._runtime.store.sessions.end(digest)
            with acting_as(found[0] or "unknown", via="dashboard"):
                await self._runtime.audit.record_done("sign out", f"from {client_address(request)}")


class LoginThrottle:
    """Answers each wrong token from an address later than the one before. A right token never comes here, so nobody can
    be locked out. Memory, open connections, log lines and entries of the audit trail are bounded."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._counts = Counter[str]()
        self._began = time.monotonic()
        self._entries = self._waiting = 0

    async def slow_down(self, request: Request, via: Via) -> None:
        """Put it on record, and wait before it is refused."""
        if time.monotonic() - self._began > WINDOW_SECONDS:
            self._counts, self._began, self._entries = Counter[str](), time.monotonic(), 0
        address = client_address(request)
        if address not in self._counts and len(self._counts) >= MOST_ADDRESSES:
            address = "other addresses"
        self._counts[address] += 1
        count = self._counts[address]
        if (count < 10 or str(count).rstrip("0") == "1") and self._entries < MOST_ENTRIES:
            await self._record(f"wrong token number {count} from {address}", via)
        if self._waiting < MOST_WAITING:
            self._waiting += 1
            try:
                await asyncio.sleep(min(FIRST_DELAY_SECONDS * 2 ** min(count - 1, 20), LONGEST_DELAY_SECONDS))
            finally:
                self._waiting -= 1

    async def _record(self, what: str, via: Via) -> None:
        self._entries += 1
        if self._entries == MOST_ENTRIES:
            what += "; no more are listed in this hour"
        logger.warning("refused: %s", what)
        try:
            with acting_as("unknown", via=via):
                await self._runtime.audit.record("refused", what)
        except ActorJobsError as error:
            logger.error("the refusal is not in the audit trail: %s", error)


def client_address(request: Request) -> str:
    """Where the server says that the request comes from. A proxy may have told it, so it may be any text."""
    return "an unknown address" if request.client is None else ascii(request.client.host[:64])[1:-1]


def is_https(request: Request) -> bool:
    """Whether the browser uses TLS, also to a proxy on another host. Headers need no trust for this: who forges them
    only gets a cookie that is stricter."""
    headers = request.headers
    return (
        request.url.scheme == "https"
        or headers.get("origin", "").startswith("https://")
        or headers.get("x-forwarded-proto", "").lower().startswith("https")
        or _FORWARDED_HTTPS.search(headers.get("forwarded", "")) is not None
    )


def _digest(session_id: str) -> str:
    return sha256(session_id.encode(errors="replace")).hexdigest()
