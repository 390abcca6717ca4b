"""Tests for the delays and audit entries of invalid tokens, without a dashboard."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from starlette.requests import Request

import actorjobs as aj
from actorjobs.web._auth import sessions
from actorjobs.web._auth.sessions import LoginThrottle, client_address, is_https


def make_request(host: str = "10.0.0.1", scheme: str = "http", headers: dict[str, str] | None = None) -> Request:
    raw = [(name.encode(), value.encode()) for name, value in {"host": "jobs.test", **(headers or {})}.items()]
    return Request({"type": "http", "scheme": scheme, "path": "/", "client": (host, 1), "headers": raw})


@pytest.fixture
def fakes(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Replace the throttle's clock, delay, and audit log."""
    fakes = SimpleNamespace(monotonic=Mock(return_value=7000), sleep=AsyncMock(), record_start=AsyncMock())
    monkeypatch.setattr(sessions, "time", fakes)
    monkeypatch.setattr(sessions, "asyncio", fakes)
    monkeypatch.setattr(sessions, "get_admin", lambda _runtime: SimpleNamespace(audit_writer=fakes))
    return fakes


async def test_delay_doubles_per_client_and_entries_become_rare(fakes: SimpleNamespace) -> None:
    throttle = LoginThrottle(Mock())
    for host in ["a"] * 110 + ["b"]:
        await throttle.throttle(make_request(host), "api")
    assert [call.args[0] for call in fakes.sleep.await_args_list] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, *[5] * 104, 0.1]
    assert [call.args[1] for call in fakes.record_start.await_args_list] == [
        *(f"invalid token from a (attempt {n})" for n in (*range(1, 11), 100)),
        "invalid token from b (attempt 1)",
    ]


async def test_limits_start_over_in_each_window(fakes: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_AUDIT_ENTRIES", 2)
    monkeypatch.setattr(sessions, "MAX_TRACKED_CLIENTS", 1)
    throttle = LoginThrottle(Mock())
    for seconds, host in [
        (0, "a"),
        (1, "b"),
        (sessions.WINDOW_SECONDS, "a"),
        *[(sessions.WINDOW_SECONDS + 1, "a")] * 3,
    ]:
        fakes.monotonic.return_value = 7000 + seconds
        await throttle.throttle(make_request(host), "api")
    assert [call.args[1] for call in fakes.record_start.await_args_list] == [
        "invalid token from a (attempt 1)",
        "invalid token from other clients (attempt 1); further attempts in this hour are not recorded",
        "invalid token from a (attempt 1)",
        "invalid token from a (attempt 2); further attempts in this hour are not recorded",
    ]


async def test_request_is_delayed_even_if_the_audit_log_fails(fakes: SimpleNamespace) -> None:
    fakes.record_start.side_effect = aj.StoreUnavailable("down")
    await LoginThrottle(Mock()).throttle(make_request(), "api")
    fakes.sleep.assert_awaited_once()


def test_client_address_is_short_and_escaped() -> None:
    assert client_address(make_request("\n" + "x" * 100)) == r"\n" + "x" * 63
    assert client_address(Request({"type": "http"})) == "an unknown client"


def test_tls_is_detected_directly_or_behind_a_proxy() -> None:
    assert is_https(make_request(scheme="https"))
    for name, value in {"origin": "{}://jobs.test", "x-forwarded-proto": "{}", "forwarded": 'for=a;Proto="{}"'}.items():
        assert is_https(make_request(headers={name: value.format("https")}))
        assert not is_https(make_request(headers={name: value.format("http")}))
