#!/usr/bin/env bash
# asyncpg 0.32.0, PostgreSQL 18.1, CPython 3.11: `connect()` tries several hosts in turn, but they all share one
# `timeout`. An unresponsive first host uses it up, so the next host is never tried and every connection fails until the
# first recovers. libpq applies `connect_timeout` to each host.
#
# Observed: a TimeoutError after 3 s if the silent server is first. In the reverse order, it connects immediately.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install PostgreSQL from conda-forge."; exit 2; }
folder=$(mktemp -d)
owner=$(id -un)
[ "$owner" != root ] || owner=nobody # PostgreSQL does not run as root.
as_owner() { if [ "$(id -un)" = root ]; then setpriv --reuid "$owner" --clear-groups "$@"; else "$@"; fi; }
trap 'as_owner "$folder/env/bin/pg_ctl" -D "$folder/data" -m immediate stop > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  postgresql=18.1 > /dev/null
chmod 755 "$folder" && mkdir "$folder/data" "$folder/socket" && chown "$owner" "$folder/data" "$folder/socket"
cd "$folder"
as_owner env/bin/initdb -D "$folder/data" -U finding --auth=trust > /dev/null
as_owner env/bin/pg_ctl -D "$folder/data" -w -l "$folder/data/log" -o "-c listen_addresses=127.0.0.1 -p 25499 -k $folder/socket" start > /dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check asyncpg==0.32.0
"$folder/venv/bin/python" - <<'END'
import asyncio
import socket

import asyncpg


async def main():
    silent = socket.create_server(("127.0.0.1", 0))  # Accepts connections but never responds.
    ports = [silent.getsockname()[1], 25499]
    options = {"user": "finding", "database": "postgres", "timeout": 3, "ssl": False}
    connection = await asyncpg.connect(host=["127.0.0.1"] * 2, port=ports[::-1], **options)
    await connection.close()
    print("responsive server first: connected")
    try:
        await asyncpg.connect(host=["127.0.0.1"] * 2, port=ports, **options)
    except TimeoutError:
        print("silent server first: TimeoutError")
    else:
        raise SystemExit("The behavior has changed.")


asyncio.run(main())
END
