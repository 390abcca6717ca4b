"""A PostgreSQL server of a test's own, which it may restart."""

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
    """The folder of `pg_ctl`: Debian keeps it out of the PATH."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))
    program = str(found[-1]) if found else shutil.which("pg_ctl")
    return None if program is None else Path(program).parent


class PostgresServer:
    """`async with PostgresServer(programs) as server`: an empty server at `server.url`; or a standby of its
    `primary`, which has the replication slot `standby` for it."""

    def __init__(self, programs: Path, *, primary: PostgresServer | None = None) -> None:
        self._primary = primary
        self._programs = programs
        self._port = free_port()
        self._folder = Path(tempfile.mkdtemp(prefix="actorjobs-postgres-"))
        self._data = self._folder / "data"
        self.url = f"postgresql://actorjobs@127.0.0.1:{self._port}/postgres"

    async def __aenter__(self) -> Self:
        if os.geteuid() == 0:
            shutil.chown(self._folder, "nobody")  # the server refuses to be root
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
        await asyncio.to_thread(shutil.rmtree, self._folder)

    async def start(self) -> None:
        await self._control("start", "-o", f"-p {self._port} {SETTINGS}", "-l", str(self._folder / "log"))

    async def stop(self, mode: str) -> None:
        """`fast` ends every session properly, `immediate` is a crash with recovery at the next start."""
        await self._control("stop", "-m", mode)

    async def _control(self, *arguments: str) -> None:
        await self._run("pg_ctl", "-w", "-D", str(self._data), *arguments)

    async def _run(self, program: str, *arguments: str) -> None:
        process = await asyncio.create_subprocess_exec(
            self._programs / program,
            *arguments,
            cwd=self._folder,
            user="nobody" if os.geteuid() == 0 else None,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,  # not a pipe: the server would keep it open
            stderr=asyncio.subprocess.DEVNULL,
        )
        assert await process.wait() == 0, f"{program} {arguments}"
