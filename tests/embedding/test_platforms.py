"""Clients on platforms that lack the POSIX modules that workers require."""

from __future__ import annotations

import subprocess
import sys

CLIENT = """
import asyncio, sys

for name in ("fcntl", "resource", "pwd", "grp", "termios"):  # Windows has none of them
    sys.modules[name] = None

import actorjobs as aj

@aj.job("mail:welcome")
async def welcome(email: str) -> None: ...

async def main():
    async with aj.Runtime(jobs=[welcome], store=sys.argv[1]).client():
        run = await welcome.dispatch("ada@example.org")
        print((await run.run()).state)

asyncio.run(main())
"""


def test_a_client_dispatches_without_file_locks(postgres_url: str, sqlite_url: str) -> None:
    for url in (postgres_url, sqlite_url):
        command = [sys.executable, "-c", CLIENT, url]
        assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "queued\n"
