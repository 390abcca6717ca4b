#!/usr/bin/env bash
# SQLAlchemy 2.1.10 and 2.0.59, asyncpg 0.32.0, PostgreSQL 18.1, CPython 3.11: after another session changes the type of
# a column, a prepared statement that returns the column fails once with SQLSTATE 0A000. SQLAlchemy 2.1 copies the
# SQLSTATE of other errors to `error.orig.sqlstate`, but leaves it None for this one, so code that retries by SQLSTATE
# misses it. The code survives on `error.orig.__cause__`. We expected `orig` to have it, as it does in 2.0.
#
# Observed, as (division by zero, stale statement, its cause): 22012, None, 0A000 on 2.1, and 22012, 0A000, 0A000 on 2.0.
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
as_owner env/bin/pg_ctl -D "$folder/data" -w -l "$folder/data/log" -o "-c listen_addresses=127.0.0.1 -p 25487 -k $folder/socket" start > /dev/null
python3 -m venv "$folder/venv"
cat > probe.py <<'END'
import asyncio

import asyncpg
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

ADDRESS = "finding@127.0.0.1:25487/postgres"


async def fail(engine, query):
    try:
        async with engine.connect() as connection:
            await connection.execute(text(query))
    except DBAPIError as error:
        return error.orig


async def main():
    admin = await asyncpg.connect(f"postgresql://{ADDRESS}")
    await admin.execute("DROP TABLE IF EXISTS jobs; CREATE TABLE jobs (name varchar(40))")
    engine = create_async_engine(f"postgresql+asyncpg://{ADDRESS}")
    division = await fail(engine, "SELECT 1 / 0")
    assert await fail(engine, "SELECT name FROM jobs") is None
    await admin.execute("ALTER TABLE jobs ALTER COLUMN name TYPE text")
    stale = await fail(engine, "SELECT name FROM jobs")
    print(division.sqlstate, stale.sqlstate, stale.__cause__.sqlstate)
    await engine.dispose()
    await admin.close()


asyncio.run(main())
END
check() {
  venv/bin/pip install --quiet --disable-pip-version-check asyncpg==0.32.0 "sqlalchemy[asyncio]==$1"
  seen=$(venv/bin/python probe.py)
  echo "SQLAlchemy $1: $seen"
  [ "$seen" = "$2" ] || { echo "The behavior has changed."; exit 1; }
}
check 2.1.10 "22012 None 0A000"
check 2.0.59 "22012 0A000 0A000"
