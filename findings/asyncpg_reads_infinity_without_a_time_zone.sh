#!/usr/bin/env bash
# asyncpg 0.32.0, PostgreSQL 18.1, CPython 3.11: a timestamptz column returns aware datetimes, except for `infinity` and
# `-infinity`, which are naive. Sorting or comparing the values then raises TypeError.
#
# PostgreSQL can also store years after 9999, and one such value fails the whole query with OverflowError. A custom
# timestamptz codec (format="tuple"), which receives microseconds since 2000, avoids both problems.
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
as_owner env/bin/pg_ctl -D "$folder/data" -w -l "$folder/data/log" -o "-c listen_addresses= -k $folder/socket" start > /dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check asyncpg==0.32.0
"$folder/venv/bin/python" - "$folder/socket" <<'END'
import asyncio
import sys

import asyncpg


async def main():
    connection = await asyncpg.connect(host=sys.argv[1], user="finding", database="postgres")
    query = "SELECT at::timestamptz FROM unnest($1::text[]) AS at"
    ordinary, infinite = [row["at"] for row in await connection.fetch(query, ["2026-12-23 12:00Z", "infinity"])]
    print(f"2026 has the time zone {ordinary.tzinfo}, infinity has {infinite.tzinfo}")
    assert ordinary.tzinfo is not None and infinite.tzinfo is None, "The behavior has changed."
    try:
        sorted([ordinary, infinite])
    except TypeError as error:
        print(f"sorted: TypeError: {error}")
    else:
        raise SystemExit("The behavior has changed.")
    try:
        await connection.fetch(query, ["2026-12-23 12:00Z", "20260-12-23 12:00Z"])
    except OverflowError as error:
        print(f"with the year 20260 among them: OverflowError: {error}")
    else:
        raise SystemExit("The behavior has changed.")
    await connection.close()


asyncio.run(main())
END
