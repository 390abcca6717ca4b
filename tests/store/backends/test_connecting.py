"""The address and the timeout of a connection to a database server."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj

SOCKET = "/cloudsql/shop:region:db"
ENCODED_SOCKET = "%2Fcloudsql%2Fshop%3Aregion%3Adb"


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """The arguments of each call to a driver, which refuses the connection."""
    calls: list[dict[str, Any]] = []

    async def refuse(**options: Any) -> None:
        calls.append(options)
        raise ConnectionRefusedError

    monkeypatch.setattr("asyncpg.connect", refuse)
    monkeypatch.setattr("asyncmy.connect", refuse)
    return calls


async def fail_to_open(url: str) -> None:
    with pytest.raises(aj.StoreUnavailable, match=r"ConnectionError|ConnectionRefusedError"):
        async with aj.Runtime(store=url).client():
            pass


@pytest.mark.parametrize(
    ("url", "timeouts"),
    [
        ("postgresql://db/shop", [20]),
        ("postgresql://db/shop?connect_timeout=3", [3]),
        ("postgresql://db,standby/shop", [4, 4]),
        ("mysql://db/shop", [20]),
        ("mysql://db/shop?connect_timeout=3", [3]),
    ],
)
async def test_opening_waits_as_long_as_a_dispatch_but_does_not_retry(
    attempts: list[dict[str, Any]], url: str, timeouts: list[int]
) -> None:
    await fail_to_open(url)
    assert [options.get("timeout") or options["connect_timeout"] for options in attempts] == timeouts


@pytest.mark.parametrize(
    ("url", "hosts"),
    [
        (f"postgresql://ann@{ENCODED_SOCKET}/shop", {SOCKET}),
        (f"postgresql://ann@{ENCODED_SOCKET}:5433,standby/shop", {SOCKET, "standby"}),
        (f"postgresql://ann@/shop?host={SOCKET}", {SOCKET}),
        (f"postgresql+pg8000://ann@/shop?unix_sock={SOCKET}/.s.PGSQL.5432", {f"{SOCKET}/.s.PGSQL.5432"}),
        ("postgresql://ann@[::1]/shop", {"::1"}),
    ],
)
async def test_postgres_socket_urls(attempts: list[dict[str, Any]], url: str, hosts: set[str]) -> None:
    await fail_to_open(url)
    assert {options["host"] for options in attempts} == hosts
