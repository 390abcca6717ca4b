"""Erasure on SQLite while another connection keeps a read transaction open."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._store.backends.sqlite import database as sqlite
from tests.conftest import MakeRuntime
from tests.support.waiting import until

ADA = "ada@example.com"
WHERE = f"payload.email={ADA}"


@aj.job("readers:mail")
async def mail(email: str, text: str = "") -> None: ...


@pytest.fixture
async def runtime(make_runtime: MakeRuntime) -> AsyncIterator[aj.Runtime]:
    async with make_runtime(mail).client() as runtime:
        for size in range(20):
            for email in (ADA, "bob@example.com"):
                await mail.dispatch(email, email * 50 * size)
        yield runtime


def has_ada(database: Path) -> bool:
    # Use a subprocess, because closing the database file would drop SQLite's locks.
    script = "import sys; sys.stdout.buffer.writelines(open(path, 'rb').read() for path in sys.argv[1:])"
    return ADA.encode() in subprocess.check_output([sys.executable, "-c", script, database, f"{database}-wal"])


@pytest.mark.slow
async def test_names_the_cause_while_a_reader_keeps_the_data(
    runtime: aj.Runtime, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = tmp_path / "runs.db"
    with closing(sqlite3.connect(database)) as reader, monkeypatch.context() as patch:
        patch.setattr(sqlite, "PURGE_TIMEOUT_SECONDS", 0.5)
        reader.executescript("BEGIN; SELECT count(*) FROM actorjobs_runs")
        for _ in range(2):  # The second erasure finds no rows, but their bytes remain.
            [error] = (await runtime.privacy.erase(WHERE, confirm=True)).errors
            assert "Litestream" in error
            assert has_ada(database)
    assert (await runtime.privacy.erase(WHERE, confirm=True)).is_erased
    assert not has_ada(database)


@pytest.fixture
def litestream(tmp_path: Path) -> str:
    """Return Litestream's executable, installing it from conda-forge if necessary."""
    if program := shutil.which("litestream"):
        return program
    if not shutil.which("micromamba"):
        pytest.fail("Litestream is not installed. Put litestream or micromamba on PATH.")
    options = ["--quiet", "--yes", "--override-channels", "--channel=conda-forge", f"--prefix={tmp_path}/conda"]
    subprocess.check_call(["micromamba", "create", *options, "litestream=0.5.10"])
    return f"{tmp_path}/conda/bin/litestream"


@pytest.mark.long
async def test_finishes_beside_litestream(litestream: str, runtime: aj.Runtime, tmp_path: Path) -> None:
    database = tmp_path / "runs.db"
    replica = tmp_path / "replica"
    process = await asyncio.create_subprocess_exec(litestream, "replicate", database, replica.as_uri())
    try:
        await until(lambda: any(replica.rglob("*.ltx")))
        for _ in range(3):
            await mail.dispatch(ADA, ADA * 5000)
            assert has_ada(database)
            assert (await runtime.privacy.erase(WHERE, confirm=True)).is_erased
            assert not has_ada(database)
        await mail.dispatch("eve@example.com")
    finally:
        process.terminate()
        await process.wait()
    restore = [litestream, "restore", "-o", tmp_path / "restored.db", replica.as_uri()]
    await asyncio.to_thread(subprocess.check_call, restore)
    with closing(sqlite3.connect(tmp_path / "restored.db")) as restored:
        assert restored.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert restored.execute("SELECT count(*) FROM actorjobs_runs").fetchall() == [(21,)]
        assert not restored.execute("SELECT 1 FROM sqlite_master WHERE name = 'actorjobs_padding'").fetchall()
