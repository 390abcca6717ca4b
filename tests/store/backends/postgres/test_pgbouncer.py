"""A runtime that connects to its store through a real PgBouncer."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import asyncpg
import pytest
from sqlalchemy.engine import URL, make_url

import actorjobs as aj
from actorjobs._store.backends.postgres import database as postgres
from tests.store.databases import Stores
from tests.support.ports import free_port
from tests.support.waiting import until


@aj.job("pgbouncer:double")
async def double(n: int) -> int:
    return 2 * n


@contextmanager
def pgbouncer(command: list[str], server: URL, directory: Path, **settings: object) -> Iterator[URL]:
    """Run PgBouncer without authentication in front of the server, and yield its URL.

    The URL's database is also available under the name `alias`.
    """
    port = free_port()
    defaults = {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": "", "auth_type": "any"}
    login = f"host={server.host} port={server.port} user={server.username} password={server.password}"
    lines = [f"{name} = {value}" for name, value in (defaults | settings).items()]
    config = directory / "pgbouncer.ini"
    alias = f"alias = {login} dbname={server.database}"
    config.write_text("\n".join(["[databases]", alias, f"* = {login}", "[pgbouncer]", *lines]))
    user = ["-u", "nobody"] if os.getuid() == 0 else []
    if user:  # The unprivileged user must be able to read the file.
        config.chmod(0o644)
    log = directory / "pgbouncer.log"
    with log.open("w") as output:
        process = subprocess.Popen([*command, *user, str(config)], stderr=output)
    try:
        while "listening on" not in log.read_text():
            assert process.poll() is None, log.read_text()
            time.sleep(0.02)
        yield server.set(host="127.0.0.1", port=port)
    finally:
        process.send_signal(signal.SIGQUIT)  # After SIGTERM, PgBouncer would wait for its clients to disconnect.
        process.wait(60)


def render_url(url: URL, **options: str) -> str:
    return url.update_query_dict(options).render_as_string(hide_password=False)


async def perform_runs(store: str) -> dict[str, str]:
    """Perform 100 runs dispatched by a separate client, and return the worker's health."""
    async with aj.Runtime(store=store, jobs=[double]) as worker, aj.Runtime(store=store, jobs=[double]).client() as web:
        handles = [await web.dispatch(double.envelope(n)) for n in range(100)]
        async with asyncio.timeout(60):
            assert [await handle.result() for handle in handles] == [2 * n for n in range(100)]
        return worker.health


async def test_session_mode_needs_no_configuration(
    pgbouncer_command: list[str], postgres_url: str, tmp_path: Path
) -> None:
    with pgbouncer(pgbouncer_command, make_url(postgres_url), tmp_path, pool_mode="session") as url:
        assert await perform_runs(render_url(url)) == {}


async def test_ignored_role_is_an_error(pgbouncer_command: list[str], postgres_url: str, tmp_path: Path) -> None:
    with (
        pgbouncer(pgbouncer_command, make_url(postgres_url), tmp_path, ignore_startup_parameters="options") as url,
        pytest.raises(aj.StoreUnavailable, match="assume_role was ignored"),
    ):
        await perform_runs(render_url(url, options="-c role=pg_read_all_data"))


async def test_transaction_mode_suggests_listen_option(
    pgbouncer_command: list[str], postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres, "ECHO_SECONDS", 0.5)
    server = make_url(postgres_url)
    with pgbouncer(pgbouncer_command, server, tmp_path, pool_mode="transaction") as url:
        async with aj.Runtime(store=render_url(url), jobs=[double]) as runtime, asyncio.timeout(60):
            while "?listen=HOST:PORT" not in runtime.health.get("notifications", ""):
                await asyncio.sleep(0.05)
            assert await (await runtime.dispatch(double.envelope(1))).result() == 2
        assert await perform_runs(render_url(url, listen=f"{server.host}:{server.port}")) == {}


async def test_full_pool_is_not_reported_as_listen_failure(
    pgbouncer_command: list[str], postgres_url: str, tmp_path: Path, stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres, "ECHO_TRIES", 1)
    server = make_url(postgres_url)
    settings = {"pool_mode": "transaction", "default_pool_size": 1, "query_wait_timeout": 0.2}
    with pgbouncer(pgbouncer_command, server, tmp_path, **settings) as url:
        store = await stores.create(render_url(url, listen=f"{server.host}:{server.port}"))
        other = await asyncpg.connect(render_url(url))
        while not other.is_in_transaction():
            try:
                await other.execute("BEGIN")
            except (asyncpg.PostgresError, asyncpg.InterfaceError):  # The short timeout also applies here.
                other = await asyncpg.connect(render_url(url))
        async with store.listen(lambda _: None) as last_error:
            await until(lambda: last_error() is not None)
            reported = str(last_error())
        await other.close()
    assert "is unavailable: " in reported
    assert "PostgreSQL notifications are not" not in reported


@pytest.mark.long
def test_missing_prepared_statement_support_suggests_url_option(
    pgbouncer_command: list[str], postgres_url: str, tmp_path: Path
) -> None:
    """PgBouncer before 1.21 does not support prepared statements."""
    server = make_url(postgres_url)
    # With one server connection, the second process collides with the first one's prepared statements.
    settings = {"pool_mode": "transaction", "max_prepared_statements": 0, "default_pool_size": 1}
    with pgbouncer(pgbouncer_command, server, tmp_path, **settings) as url:
        check = [sys.executable, "-m", "actorjobs", "db", "check", "--store", render_url(url)]
        subprocess.run(check, check=True)
        second = subprocess.run(check, capture_output=True, text=True)
        assert second.returncode != 0
        assert "add ?prepared_statements=off" in second.stderr
        options = {"prepared_statements": "off", "listen": f"{server.host}:{server.port}"}
        assert asyncio.run(perform_runs(render_url(url, **options))) == {}
