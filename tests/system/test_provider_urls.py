"""Database URLs as hosting providers print them, against servers that require TLS."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text

from actorjobs._store.backends.registry import open_database, redact_store_url
from actorjobs._support.clock import SystemClock
from actorjobs.errors import InvalidOption, StoreUnavailable
from tests.support.ports import free_port
from tests.support.rabbitmq.certificates import Authority
from tests.support.waiting import until
from tests.system.support.postgres import PostgresServer

SECRET = "secret-canary"
USES_TLS = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
MARIADB_TLS = "SELECT variable_value FROM information_schema.session_status WHERE variable_name = 'ssl_version'"


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def stranger(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("stranger"))


@pytest.fixture(scope="module")
def postgres_tls(postgres_programs: Path, authority: Authority) -> Iterator[str]:
    """Yield the URL of a server whose certificate is valid for 127.0.0.1 only."""
    server = PostgresServer(postgres_programs)
    pair = authority.issue("127.0.0.1")
    asyncio.run(server.__aenter__())
    try:
        asyncio.run(server.require_tls(pair.certificate, pair.key, authority.file))
        yield server.url
    finally:
        asyncio.run(server.__aexit__(None, None, None))


@pytest.fixture(scope="module")
def mariadb_tls(authority: Authority) -> Iterator[str]:
    """Yield the URL of a server whose certificate is valid for 127.0.0.1 only."""
    executable = shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
    if executable is None:
        pytest.skip("needs mariadbd")
    pair = authority.issue("127.0.0.1")
    port = free_port()
    with tempfile.TemporaryDirectory() as directory:
        command = [
            *(executable, "--no-defaults", "--user=root", "--skip-grant-tables", "--innodb-log-file-size=4M"),
            *(f"--datadir={directory}", f"--socket={directory}/socket", f"--port={port}", "--bind-address=127.0.0.1"),
            *(f"--tmpdir={directory}", f"--ssl-cert={pair.certificate}", f"--ssl-key={pair.key}"),
        ]
        log = Path(directory, "log")
        with log.open("w") as output, subprocess.Popen(command, stderr=output) as server:
            try:
                asyncio.run(until(lambda: "ready for connections" in log.read_text()))
                yield f"mysql://root@127.0.0.1:{port}/information_schema"
            finally:
                server.kill()


@pytest.fixture(autouse=True)
def without_libpq_defaults(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("PGSSLMODE", "PGSSLROOTCERT"):
        monkeypatch.delenv(name, raising=False)


async def query(url: str, sql: str = USES_TLS) -> Any:
    database = await open_database(url, SystemClock())
    try:
        return await database.read(lambda connection: connection.scalar(text(sql)))
    finally:
        await database.close()


@pytest.mark.parametrize(
    "options",
    [
        "",
        "sslmode=require&channel_binding=require",
        "sslmode=require&options=-cstatement_timeout%3D9s",
        "sslmode=require&supa=base-pooler.x",
        "pgbouncer=true&connect_timeout=15",
        "sslmode=verify-full&sslrootcert={ca}",
        "sslmode=verify-full&sslrootcert=system",
        "ssl=require",
        "ssl=true",
    ],
)
async def test_postgres_connects(
    postgres_tls: str, authority: Authority, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))  # This makes it one of the system's CAs.
    url = postgres_tls.replace("postgresql:", "postgres:")
    assert await query(f"{url}?{options.format(ca=authority.file)}") is True


async def test_postgres_receives_startup_options(postgres_tls: str) -> None:
    assert await query(f"{postgres_tls}?options=-c%20statement_timeout%3D9s", "SHOW statement_timeout") == "9s"


async def test_pgbouncer_option_disables_the_statement_cache(postgres_tls: str) -> None:
    for options, has_autocommit in (("pgbouncer=true", False), ("pgbouncer=false", True)):
        database = await open_database(f"{postgres_tls}?{options}", SystemClock())
        assert database.has_autocommit is has_autocommit
        await database.close()


@pytest.mark.parametrize(
    "options",
    [
        "sslmode=require&channel_binding=require",
        "channel_binding=require&sslrootcert={other}",
        "sslrootcert=system",
        "sslrootcert={other}",
        "sslmode=require&sslrootcert={other}",
        "ssl=true",
    ],
)
async def test_postgres_rejects_an_unknown_authority(postgres_tls: str, stranger: Authority, options: str) -> None:
    with pytest.raises(StoreUnavailable, match=r"could not be verified.*sslrootcert=.*channel_binding"):
        await query(f"{postgres_tls}?{options.format(other=stranger.file)}")


async def test_unknown_authority_is_explained_with_several_hosts(postgres_tls: str, stranger: Authority) -> None:
    with pytest.raises(StoreUnavailable, match="could not be verified"):
        await query(f"{postgres_tls.replace('@', '@127.0.0.1:1,')}?sslrootcert={stranger.file}")


async def test_postgres_checks_the_host_name(postgres_tls: str, authority: Authority) -> None:
    url = f"{postgres_tls.replace('127.0.0.1', 'localhost')}?sslrootcert={authority.file}"
    assert await query(f"{url}&sslmode=verify-ca")
    for options in ("sslmode=verify-full", "sslmode=require&channel_binding=require"):
        with pytest.raises(StoreUnavailable, match="Hostname mismatch"):
            await query(f"{url}&{options}")


async def test_postgres_accepts_a_client_certificate(
    postgres_tls: str, authority: Authority, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    database = await open_database(postgres_tls, SystemClock())
    await database.write(lambda connection: connection.execute(text("CREATE ROLE certified LOGIN")))
    await database.close()
    pair = authority.issue("certified")
    key = tmp_path / "encrypted.key"
    encrypt = ("pkey", "-in", pair.key, "-out", key, "-aes128", "-passout", f"pass:{SECRET}")
    assert await (await asyncio.create_subprocess_exec("openssl", *encrypt)).wait() == 0
    for root in ("system", authority.file):
        url = f"{postgres_tls.replace('actorjobs@', 'certified@')}?sslrootcert={root}"
        with pytest.raises(StoreUnavailable, match="client certificate"):
            await query(url)
        url += f"&sslcert={pair.certificate}&sslkey={key}&sslpassword={SECRET}"
        assert await query(url, "SELECT current_user") == "certified"
        assert SECRET not in redact_store_url(url)
        with pytest.raises((InvalidOption, StoreUnavailable)) as raised:
            await query(f"{url}-wrong")
        assert SECRET not in str(raised.value)


async def test_rewritten_client_certificate_is_loaded(
    postgres_tls: str, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_serial_number() -> Any:
        await database.close()
        sql = "SELECT client_serial FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
        return await database.read(lambda connection: connection.scalar(text(sql)))

    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    pair = authority.issue("rotating")
    url = f"{postgres_tls}?sslrootcert=system&sslcert={pair.certificate}&sslkey={pair.key}"
    database = await open_database(url, SystemClock())
    first = await read_serial_number()
    pair.key.write_text("")
    with pytest.raises(StoreUnavailable, match="Cannot load the TLS files"):
        await read_serial_number()
    authority.issue("rotating")
    assert await read_serial_number() not in (None, first)
    await database.close()


@pytest.mark.long
async def test_mariadb_loads_rewritten_tls_files(
    mariadb_tls: str, authority: Authority, stranger: Authority, tmp_path: Path
) -> None:
    ca = shutil.copy(stranger.file, tmp_path)
    database = await open_database(f"{mariadb_tls}?ssl_ca={ca}", SystemClock())
    shutil.copy(authority.file, ca)
    assert await database.read(lambda connection: connection.scalar(text(MARIADB_TLS)))
    await database.close()


@pytest.mark.long
async def test_mariadb_tls_options(
    mariadb_tls: str, authority: Authority, stranger: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    other_host = mariadb_tls.replace("127.0.0.1", "localhost")
    assert await query(f"{mariadb_tls}?ssl-mode=DISABLED", MARIADB_TLS) == ""
    for url in (
        f"{mariadb_tls}?ssl-mode=REQUIRED&connect_timeout=60",
        f"{mariadb_tls}?sslaccept=accept_invalid_certs",
        f"{mariadb_tls}?ssl_ca={authority.file}",
        f"{mariadb_tls}?ssl_mode=verify_identity&ssl-ca={authority.file}",
        f"{other_host}?ssl-mode=VERIFY_CA&ssl_ca={authority.file}",
    ):
        assert (await query(url, MARIADB_TLS)).startswith("TLS"), url
    for url in (
        f"{mariadb_tls}?sslaccept=strict",
        f"{mariadb_tls}?ssl-mode=VERIFY_IDENTITY",
        f"{mariadb_tls}?ssl-mode=REQUIRED&ssl_ca={stranger.file}",
        f"{other_host}?ssl_ca={authority.file}",
    ):
        with pytest.raises(StoreUnavailable, match=r"could not be verified.*ssl_ca="):
            await query(url, MARIADB_TLS)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    assert (await query(f"{mariadb_tls}?sslaccept=strict", MARIADB_TLS)).startswith("TLS")


@pytest.mark.parametrize(
    ("scheme", "options", "advice"),
    [
        ("postgresql", "sslmode=verify-full", "Add sslrootcert=system"),
        ("postgresql", "host=x&port=abc", "between 1 and 65535, got 'abc'"),
        ("postgresql", "host=x&port=0", "between 1 and 65535"),
        ("postgresql", "sslmode=disable&channel_binding=require", "Use sslmode=verify-full"),
        ("postgresql", "sslmode=prefer&sslrootcert=system", "Use sslmode=verify-full"),
        ("postgresql", "host=/run/postgresql&channel_binding=require", "Unix socket"),
        ("postgresql", "ssl=true&sslmode=disable", "contradicts"),
        ("postgresql", "sslmode=require&sslmode=disable", "more than once"),
        ("postgresql", f"sslkey={SECRET}", "sslkey in the database URL must be the path"),
        ("postgresql", "sslnegotiation=direct", "requires sslmode=require"),
        ("postgresql", "connect_timeout=soon", "whole seconds"),
        ("postgresql", "gssencmode=require", "one of: disable, prefer"),
        ("postgresql", "require_auth=gss", "Unknown option 'require_auth'"),
        ("postgresql", "keepalives_count=128", "from 0 to 127"),
        ("mysql", "ssl-mode=PREFERRED", "one of: DISABLED, REQUIRED"),
        ("mysql", "ssl-mode=VERIFY_CA", "requires ssl_ca=PATH"),
        ("mysql", "ssl=off&sslaccept=strict", "Keep only one"),
        ("mysql", f"ssl=off&ssl_ca={__file__}", "disables TLS"),
        ("mysql", f"ssl_ca={__file__}", "Expected PEM files"),
        ("mysql", 'ssl={"rejectUnauthorized":true}', "one of: off, require, verify"),
    ],
)
async def test_invalid_options_are_rejected_with_advice(scheme: str, options: str, advice: str) -> None:
    with pytest.raises(InvalidOption, match=advice) as raised:
        await open_database(f"{scheme}://user:{SECRET}@localhost/jobs?{options}", SystemClock())
    assert SECRET not in str(raised.value)


async def test_mysql_unix_socket(mariadb_tls: str, tmp_path: Path) -> None:
    path = await query(mariadb_tls, "SELECT @@socket")
    url = "mysql://root@/information_schema?charset=utf8mb4&unix_socket="
    assert await query(f"{url}{path}\n", "SELECT @@socket") == path
    with pytest.raises(StoreUnavailable, match="No such file"):
        await query(f"{url}{tmp_path}/missing", "SELECT 1")
