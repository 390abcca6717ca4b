"""A runtime whose store lies behind a real PgBouncer."""

from __future__ import annotations

import asyncio
import os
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
def pgbouncer(program: list[str], server: URL, folder: Path, **settings: object) -> Iterator[URL]:
    """One in front of that server; the address through it. It lets everybody in."""
    port = free_port()
    known = {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": "", "auth_type": "any"}
    login = f"host={server.host} port={server.port} user={server.username} password={server.password}"
    lines = [f"{name} = {value}" for name, value in (known | settings).items()]
    config = folder / "pgbouncer.ini"
    config.write_text("\n".join(["[databases]", f"* = {login}", "[pgbouncer]", *lines]))
    user = ["-u", "nobody"] if os.getuid() == 0 else []
    if user:  # which has to read it, in a folder of root's
        config.chmod(0o644)
    log = folder / "pgbouncer.log"
    with log.open("w") as output:
        process = subprocess.Popen([*program, *user, str(config)], stderr=output)
    try:
        while "listening on" not in log.read_text():
            assert process.poll() is None, log.read_text()
            time.sleep(0.02)
        yield server.set(host="127.0.0.1", port=port)
    finally:
        process.terminate()
        process.wait(60)


def address(url: URL, **options: str) -> str:
    return url.update_query_dict(options).render_as_string(hide_password=False)


async def performs(store: str) -> dict[str, str]:
    """Perform a hundred runs that another process could have dispatched. What the worker's health was then."""
    async with aj.Runtime(store=store, jobs=[double]) as worker, aj.Runtime(store=store, jobs=[double]).client() as web:
        handles = [await web.dispatch(double.envelope(n)) for n in range(100)]
        async with asyncio.timeout(60):
            assert [await handle.result() for handle in handles] == [2 * n for n in range(100)]
        return worker.health


async def test_in_session_mode_nothing_is_to_be_set(
    pgbouncer_program: list[str], postgres_url: str, tmp_path: Path
) -> None:
    with pgbouncer(pgbouncer_program, make_url(postgres_url), tmp_path, pool_mode="session") as url:
        assert await performs(address(url)) == {}


async def test_in_transaction_mode_it_says_what_to_set(
    pgbouncer_program: list[str], postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres, "ECHO_SECONDS", 0.5)
    server = make_url(postgres_url)
    with pgbouncer(pgbouncer_program, server, tmp_path, pool_mode="transaction") as url:
        async with aj.Runtime(store=address(url), jobs=[double]) as runtime, asyncio.timeout(60):
            while "?listen=HOST:PORT" not in runtime.health.get("notifications", ""):
                await asyncio.sleep(0.05)
            assert await (await runtime.dispatch(double.envelope(1))).result() == 2
        assert await performs(address(url, listen=f"{server.host}:{server.port}")) == {}


async def test_a_full_pool_is_not_blamed_on_listen(
    pgbouncer_program: list[str], postgres_url: str, tmp_path: Path, stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres, "ECHO_TRIES", 1)
    server = make_url(postgres_url)
    settings = {"pool_mode": "transaction", "default_pool_size": 1, "query_wait_timeout": 0.2}
    with pgbouncer(pgbouncer_program, server, tmp_path, **settings) as url:
        store = await stores.made(address(url, listen=f"{server.host}:{server.port}"))
        other = await asyncpg.connect(address(url))
        while not other.is_in_transaction():
            try:
                await other.execute("BEGIN")
            except (asyncpg.PostgresError, asyncpg.InterfaceError):  # the short timeout also applies here
                other = await asyncpg.connect(address(url))
        async with store.listen(lambda _: None) as problem:
            await until(lambda: problem() is not None)
            reported = str(problem())
        await other.close()
    assert "does not answer" in reported
    assert "notifications do not arrive" not in reported


@pytest.mark.long
def test_without_prepared_statements_it_says_what_to_set(
    pgbouncer_program: list[str], postgres_url: str, tmp_path: Path
) -> None:
    """As every PgBouncer before 1.21."""
    server = make_url(postgres_url)
    # All share one connection to the server. The second process finds the statements of the first there.
    old = {"pool_mode": "transaction", "max_prepared_statements": 0, "default_pool_size": 1}
    with pgbouncer(pgbouncer_program, server, tmp_path, **old) as url:
        check = [sys.executable, "-m", "actorjobs", "db", "check", "--store", address(url)]
        subprocess.run(check, check=True)
        second = subprocess.run(check, capture_output=True, text=True)
        assert second.returncode != 0
        assert "add ?prepared_statements=off" in second.stderr
        options = {"prepared_statements": "off", "listen": f"{server.host}:{server.port}"}
        assert asyncio.run(performs(address(url, **options))) == {}
