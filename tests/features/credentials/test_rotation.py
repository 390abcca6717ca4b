"""Passwords that are rotated on real servers, under a busy worker."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError

import actorjobs as aj
from tests.features.credentials.accounts import SECRET, Account, double, new_token, steady_load
from tests.support.rabbitmq.conftest import ctl, rabbitmq_url, vhost
from tests.support.rabbitmq.nodes import Ctl
from tests.support.waiting import answered, becomes, until

__all__ = ["ctl", "rabbitmq_url", "vhost"]

Supply = Callable[[str], Callable[[], str] | None]


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    return tmp_path / "url"


@pytest.fixture(params=["function", "file"])
def supply(request: pytest.FixtureRequest, secret: Path, monkeypatch: pytest.MonkeyPatch) -> Supply:
    """Return a factory for the `store` or `broker` argument that reads `secret`."""
    if request.param == "function":
        return lambda _kind: secret.read_text
    return lambda kind: monkeypatch.setenv(f"ACTORJOBS_{kind}_URL_FILE", str(secret))


async def current_user(runtime: aj.Runtime) -> str:
    async with runtime.store.engine.connect() as connection:
        return str(await connection.scalar(text("SELECT current_user"))).partition("@")[0]


@pytest.mark.quick_everywhere
async def test_worker_survives_database_rotation(
    any_url: str, secret: Path, supply: Supply, caplog: pytest.LogCaptureFixture
) -> None:
    async with Account(any_url) as account, aj.Runtime(store=any_url).client() as client:
        secret.write_text(account.url)
        async with aj.Runtime(store=supply("STORE"), jobs=[double]) as worker:
            assert await current_user(worker) == account.name
            async with steady_load(client):
                await account.rotate()
                await until(lambda: "rejected the login" in str(worker.health))
                secret.unlink()
                await until(lambda: "Cannot get the store URL" in str(worker.health))
                assert worker.settings.grace  # A worker reads this when it shuts down.
                secret.write_text(account.url)
                await until(lambda: not worker.health)
            assert await current_user(worker) == account.name
    assert SECRET not in caplog.text


async def test_dedicated_listener_uses_the_new_password(postgres_url: str) -> None:
    server = make_url(postgres_url)
    async with (
        Account(postgres_url) as account,
        aj.Runtime(store=lambda: f"{account.url}?listen={server.host}:{server.port}", jobs=[double]),
    ):
        listeners = f"SELECT pid FROM pg_stat_activity WHERE usename = '{account.name}' AND query LIKE 'LISTEN%'"
        await becomes(lambda: account.execute(listeners))
        await account.rotate()
        await becomes(lambda: account.execute(listeners))


async def test_worker_survives_the_revocation_of_its_user(postgres_url: str, secret: Path) -> None:
    async with Account(postgres_url) as old, Account(postgres_url) as new:
        secret.write_text(old.url)
        async with (
            aj.Runtime(store=postgres_url).client() as client,
            aj.Runtime(store=secret.read_text, jobs=[double]),
            steady_load(client),
        ):
            secret.write_text(new.url)
            await old.execute(f"DROP OWNED BY {old.name}")


@pytest.mark.parametrize("use_engine", [False, True])
async def test_sessions_of_a_revoked_user_are_replaced(postgres_url: str, secret: Path, use_engine: bool) -> None:
    runtime = aj.Runtime(store=secret.read_text)

    async def query() -> None:
        if use_engine:
            async with runtime.store.engine.connect() as connection:
                await connection.execute(text("SELECT count(*) FROM actorjobs_runs"))
        else:
            await runtime.queues.list()

    async with Account(postgres_url) as old, Account(postgres_url) as new:
        secret.write_text(old.url)
        async with runtime.client():
            await query()
            secret.write_text(new.url)
            await old.execute(f"DROP OWNED BY {old.name}")
            with pytest.raises((aj.errors.StorePermissionDenied, DBAPIError), match="permission denied"):
                await query()
            await query()
            assert await current_user(runtime) == new.name


@pytest.mark.parametrize("in_url", [False, True])
async def test_password_file_is_read_for_each_connection(
    postgres_url: str, secret: Path, monkeypatch: pytest.MonkeyPatch, in_url: bool
) -> None:
    async def rotate() -> None:
        await account.rotate()
        password = secrets.token_hex()
        await account.execute(f"ALTER USER {account.name} PASSWORD '{password}'")
        secret.write_text(f"*:*:*:{account.name}:{password}")

    secret.touch(0o600)
    monkeypatch.setenv("PGPASSFILE", "missing" if in_url else str(secret))
    async with Account(postgres_url) as account:
        await rotate()
        url = f"postgresql://{account.name}@{postgres_url.rpartition('@')[2]}"
        async with aj.Runtime(store=f"{url}?passfile={secret}" if in_url else url).client() as runtime:
            await rotate()
            await answered(runtime.queues.list)


async def test_worker_and_producer_survive_broker_rotation(
    ctl: Ctl, vhost: str, sqlite_url: str, secret: Path, supply: Supply, caplog: pytest.LogCaptureFixture
) -> None:
    def write_url(password: str) -> None:
        secret.write_text(f"amqp://{user}:{quote(password, safe='')}@{vhost.rpartition('@')[2]}")

    async def until_reported(error: str) -> None:
        await until(lambda: error in str(worker.health) and error in str(producer.health))

    user = f"aj-{secrets.token_hex(6)}"
    await ctl("add_user", user, SECRET)
    try:
        await ctl("set_permissions", "-p", urlsplit(vhost).path[1:], user, ".*", ".*", ".*")
        write_url(SECRET)
        async with (
            aj.Runtime(store=sqlite_url, broker=supply("BROKER"), jobs=[double]) as worker,
            aj.Producer(supply("BROKER")) as producer,
            steady_load(worker),
        ):
            token = new_token()
            await ctl("change_password", user, token)
            await ctl("close_all_user_connections", user, "rotated")
            await until_reported("Authentication failed")
            secret.write_text("")
            await until_reported("Cannot get the broker URL")
            write_url(token)
            await until(lambda: not worker.health and not producer.health)
            published = await producer.dispatch(double.envelope(21))
            await becomes(lambda: has_succeeded(worker, published.id))
    finally:
        await ctl("delete_user", user)
    assert SECRET not in caplog.text


async def has_succeeded(runtime: aj.Runtime, run_id: str) -> bool:
    try:
        return (await runtime.runs.get(run_id)).state is aj.RunState.SUCCEEDED
    except aj.RunNotFound:
        return False
