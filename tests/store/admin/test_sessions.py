"""The expiry and eviction of dashboard sessions."""

from __future__ import annotations

from datetime import timedelta

import pytest
from sqlalchemy import select

from actorjobs._store.schema.tables import sessions
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.support import fetch


async def test_session_lasts_until_it_expires_or_is_ended(store: Store, foreign: Store, clock: VirtualClock) -> None:
    for digest, seconds in (("expired", 1), ("ended", 2), ("valid", 2)):
        await store.sessions.begin(digest, "ann", "mac", timedelta(seconds=seconds))
    await store.sessions.end("ended")
    await clock.advance(1)
    assert await store.sessions.find("expired") is None
    assert await store.sessions.find("ended") is None
    assert await store.sessions.find("valid") == ("ann", "mac")
    assert await foreign.sessions.find("valid") is None
    await store.sessions.begin("new", "bob", "mac", timedelta(seconds=1))
    assert {row.digest for row in await fetch(store, select(sessions))} == {"valid", "new"}


async def test_login_evicts_only_the_oldest_session_of_its_user(
    store: Store, foreign: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._store.admin.sessions.MAX_SESSIONS", 2)
    await foreign.sessions.begin("foreign", "ann", "mac", timedelta(hours=1))
    await store.sessions.begin("bob", "bob", "mac", timedelta(hours=1))
    for days in (1, 2, 3):
        await store.sessions.begin(f"ann-{days}", "ann", "mac", timedelta(days=days))
    assert {row.digest for row in await fetch(store, select(sessions))} == {"foreign", "bob", "ann-2", "ann-3"}
