"""Run the processes of a private cluster."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import actorjobs as aj
from actorjobs._admin.diagnostics.findings import Finding
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from tests.support.waiting import until

NO_CLUSTERS = "Patroni, etcd, Pgpool-II, or Galera is not installed. Run `scripts/install/clusters` as root on Debian."
GALERA = Path("/usr/lib/galera/libgalera_smm.so")
PATH = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"])


def has_cluster_programs() -> bool:
    return GALERA.exists() and all(shutil.which(name, path=PATH) for name in ("patroni", "etcd", "pgpool"))


class Servers(ExitStack):
    """A directory and the processes that run in it, all of which are removed on exit."""

    def __init__(self) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="actorjobs-cluster-")))
        self._as_owner: list[str] = []
        if os.geteuid() == 0:  # Database servers do not run as root.
            shutil.chown(self.directory, "nobody")
            self._as_owner = ["setpriv", "--reuid=nobody", "--clear-groups"]

    def write(self, name: str, text: str) -> Path:
        path = self.directory / name
        path.write_text(text)
        path.chmod(0o644)
        return path

    async def start(self, *command: object, ready: str | None, wrapper: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        """Start a process, and wait until it logs `ready`, or else until it succeeds."""
        log = self.directory / f"{os.urandom(4).hex()}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(  # noqa: ASYNC220
                [*wrapper, *self._as_owner, *map(str, command)],
                cwd=self.directory,
                env={"PATH": f"{self.directory}:{PATH}", "HOME": str(self.directory)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self.callback(lambda: print(command[0], log.read_text(errors="replace")[-2000:]))
        self.callback(kill, process)
        await until(lambda: process.poll() is not None or (ready and ready.encode() in log.read_bytes()))
        assert process.poll() == (None if ready else 0), command
        return process


def kill(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


async def migrate(url: str) -> None:
    store = await open_store(url, namespace="default", clock=SystemClock())
    try:
        await store.migrate()
    finally:
        await store.close()


async def fetch_value(url: str, sql: str) -> Any:
    """Execute a statement on PostgreSQL, and return its first value."""
    import asyncpg  # Every test session imports this module.

    connection = await asyncpg.connect(url)
    try:
        return await connection.fetchval(sql)
    finally:
        await connection.close()


async def diagnose_replication(url: str) -> Finding:
    async with aj.Runtime(store=url).client() as client:
        [finding] = (finding for finding in await client.diagnose() if finding.check in ("replication", "server"))
        return finding
