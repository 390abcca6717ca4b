"""The credentials and options that a worker's connections take from `DATABASES`."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

import pymysql
import pytest
from django.conf import global_settings
from django.db.utils import ConnectionHandler
from sqlalchemy import make_url, text

import actorjobs as aj
from actorjobs._store.backends.registry import open_database
from actorjobs._support.clock import SystemClock
from actorjobs.integrations.django._server_url import build_server_url
from tests.features.credentials.accounts import SECRET, Account, steady_load
from tests.support import ROOT
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def django_backends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let Django's backends load without configuring this process's settings."""
    monkeypatch.setattr("django.db.backends.base.base.settings", global_settings)
    monkeypatch.setattr("django.db.backends.postgresql.base.settings", global_settings)
    monkeypatch.setattr(pymysql, "version_info", (2, 2, 1, "final", 0))
    monkeypatch.setitem(sys.modules, "MySQLdb", pymysql)


def url_for(vendor: str, options: dict[str, Any], **config: Any) -> str:
    defaults = {"ENGINE": f"django.db.backends.{vendor}", "NAME": "shop", "HOST": "db", "USER": "ann", "PASSWORD": "x"}
    return build_server_url(ConnectionHandler({"default": {**defaults, **config, "OPTIONS": options}})["default"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("vendor", "options", "query"),
    [
        ("postgresql", {"sslmode": "require", "sslcert": None, "service": None}, "sslmode=require"),
        ("postgresql", {"sslrootcert": "/ca", "connect_timeout": 5}, "sslrootcert=%2Fca&connect_timeout=5"),
        ("postgresql", {"keepalives_idle": 30, "passfile": Path("pgpass")}, "keepalives_idle=30&passfile=pgpass"),
        ("postgresql", {"pool": {"max_size": 4}, "server_side_binding": True, "isolation_level": 3}, ""),
        ("postgresql", {"options": "-c a=b", "assume_role": "owner"}, "options=-c+a%3Db+-c+role%3Downer"),
        ("mysql", {"ssl": {"ca": "/ca"}, "ssl_mode": "VERIFY_CA"}, "ssl_mode=VERIFY_CA&ssl_ca=%2Fca"),
        ("mysql", {"ssl": {"ca": "/ca"}, "auth_plugin": "mysql_clear_password"}, "ssl_ca=%2Fca"),
        ("mysql", {"init_command": "SET sql_mode='ANSI,TRADITIONAL', innodb_strict_mode=1; SET NAMES utf8mb4;"}, ""),
    ],
)
def test_options_are_carried_over(vendor: str, options: dict[str, Any], query: str) -> None:
    assert url_for(vendor, options) == f"{vendor}://ann:x@db/shop?{query}".removesuffix("?")


@pytest.mark.parametrize(
    ("host", "port", "expected"),
    [("::1", 1, "[::1]:1/shop"), ("a,b", "1,2", "a:1,b:2/shop"), ("/run", 1, "/shop?host=%2Frun&port=1")],
)
def test_hosts(host: str, port: object, expected: str) -> None:
    assert url_for("postgresql", {}, HOST=host, PORT=port) == f"postgresql://ann:x@{expected}"


@pytest.mark.parametrize("port", ["", 3306])
def test_mysql_socket_as_host(port: object) -> None:
    url = make_url(url_for("mysql", {}, HOST="/cloudsql/shop:region:db", PORT=port))
    assert (url.username, url.host, url.query) == ("ann", None, {"unix_socket": "/cloudsql/shop:region:db"})


@pytest.mark.parametrize(
    ("vendor", "name", "value"),
    [
        ("postgresql", "ssl_min_protocol_version", "TLSv1.3"),
        ("postgresql", "gssencmode", "require"),
        ("postgresql", "krbsrvname", "db"),
        ("postgresql", "oauth_client_secret", SECRET),
        ("postgresql", "pool", {"connection_class": object}),
        ("mysql", "ssl", {"cipher": "AES"}),
        ("mysql", "ssl", True),
        ("mysql", "client_flag", 2048),
        ("mysql", "read_default_group", "client"),
        ("mysql", "auth_plugin", "mysql_clear_password"),
        ("mysql", "init_command", "SET ROLE reader"),
        ("mysql", "init_command", "SET sql_mode='ANSI'; USE other"),
    ],
)
async def test_other_security_options_are_rejected(vendor: str, name: str, value: object) -> None:
    with pytest.raises(aj.InvalidOption, match=name) as raised:
        await open_database(url_for(vendor, {name: value}), SystemClock())
    assert SECRET not in str(raised.value)


async def test_every_connection_assumes_the_role(postgres_url: str) -> None:
    server = make_url(postgres_url)
    async with Account(postgres_url) as account:
        role = f"Owner of\\ {account.name}"
        config = {"NAME": server.database, "HOST": server.host, "PORT": server.port, "USER": account.name}
        url = url_for("postgresql", {"assume_role": role}, PASSWORD=account.password, **config)
        await account.execute(f'CREATE ROLE "{role}" ROLE {account.name}')
        database = await open_database(url, SystemClock())
        try:
            assert await database.read(lambda connection: connection.scalar(text("SELECT current_user"))) == role
            async with database.engine.connect() as connection:
                assert await connection.scalar(text("SELECT current_user")) == role
        finally:
            await database.close()
            await account.execute(f'DROP ROLE "{role}"')


@pytest.mark.quick_everywhere
@pytest.mark.parametrize("processes", ["1", pytest.param("2", marks=pytest.mark.long)])
async def test_worker_survives_rotation(any_url: str, tmp_path: Path, processes: str) -> None:
    token = tmp_path / "token"
    log = tmp_path / "log"
    async with Account(any_url) as account, aj.Runtime(store=any_url).client() as client:
        token.write_text(account.password)
        with log.open("w") as output:
            worker = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "django", "actorjobs", "worker", "--processes", processes),
                env=os.environ
                | {"DATABASE_URL": account.url, "TOKEN_FILE": str(token)}
                | {"DJANGO_SETTINGS_MODULE": f"{__package__}.token_backend.settings"},
                cwd=ROOT,
                stderr=output,
            )
        try:
            await until(lambda: log.read_text().count("Worker started") == int(processes) or worker.returncode)
            assert worker.returncode is None, log.read_text()
            async with steady_load(client):
                await account.rotate()
                await until(lambda: "rejected the login" in log.read_text())
                token.write_text(account.password)
        finally:
            if worker.returncode is None:
                worker.terminate()
            await worker.wait()
    assert worker.returncode == 0
    assert log.read_text().count("Worker started") == int(processes)
    assert SECRET not in log.read_text()
