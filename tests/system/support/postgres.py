"""A private PostgreSQL server that a test can restart."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.support.ports import free_port

SETTINGS = "-c listen_addresses=127.0.0.1 -c unix_socket_directories= -c max_connections=40"


def find_programs() -> Path | None:
    """Return the directory of `pg_ctl`, which is not on the `PATH` on Debian."""
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))
    executable = str(installed[-1]) if installed else shutil.which("pg_ctl")
    return None if executable is None else Path(executable).parent


class PostgresServer:
    """An async context manager that runs an empty server at `url`.

    With `primary`, the server is a standby that uses the replication slot `standby`.
    """

    def __init__(self, bin_directory: Path, *, primary: PostgresServer | None = None, settings: str = "") -> None:
        self._settings = settings
        self._primary = primary
        self._bin_directory = bin_directory
        self._port = free_port()
        self._directory = Path(tempfile.mkdtemp(prefix="actorjobs-postgres-"))
        self._data = self._directory / "data"
        self.url = f"postgresql://actorjobs@127.0.0.1:{self._port}/postgres"

    async def __aenter__(self) -> Self:
        if os.geteuid() == 0:
            shutil.chown(self._directory, "nobody")  # PostgreSQL does not run as root.
        if self._primary is None:
            await self._run("initdb", "-D", str(self._data), "-U", "actorjobs", "-A", "trust", "--no-sync")
        else:
            options = ("-R", "-C", "-S", "standby", "-c", "fast", "--no-sync")
            await self._run("pg_basebackup", "-d", self._primary.url, "-D", str(self._data), *options)
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.stop("immediate")
        await asyncio.to_thread(shutil.rmtree, self._directory)

    async def start(self) -> None:
        await self._control(
            "start", "-o", f"-p {self._port} {SETTINGS} {self._settings}", "-l", str(self._directory / "log")
        )

    async def stop(self, mode: str) -> None:
        """Stop the server. The mode `fast` is a clean shutdown, and `immediate` is a crash."""
        await self._control("stop", "-m", mode)

    async def require_tls(self, certificate: Path, key: Path, client_authority: Path) -> None:
        """Restart with TLS only. The user `certified` needs a client certificate."""
        for name, source in {"server.crt": certificate, "server.key": key, "root.crt": client_authority}.items():
            shutil.copy(source, self._data / name)
            (self._data / name).chmod(0o600)
            shutil.chown(self._data / name, self._data.stat().st_uid)
        (self._data / "postgresql.auto.conf").write_text("ssl = on\nssl_ca_file = 'root.crt'\n")
        (self._data / "pg_hba.conf").write_text("hostssl all certified all cert\nhostssl all all all trust\n")
        await self.stop("fast")
        await self.start()

    async def _control(self, *arguments: str) -> None:
        await self._run("pg_ctl", "-w", "-D", str(self._data), *arguments)

    async def _run(self, executable: str, *arguments: str) -> None:
        process = await asyncio.create_subprocess_exec(
            self._bin_directory / executable,
            *arguments,
            cwd=self._directory,
            user="nobody" if os.geteuid() == 0 else None,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,  # The server would keep a pipe open.
            stderr=asyncio.subprocess.DEVNULL,
        )
        assert await process.wait() == 0, f"{executable} {arguments}"
