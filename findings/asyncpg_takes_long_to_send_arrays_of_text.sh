#!/usr/bin/env bash
# asyncpg 0.32.0, PostgreSQL 18.1, CPython 3.11: sending a list of strings as text[] takes many times more client CPU
# than sending one joined string for the server to split with string_to_array. For each element, asyncpg uses Python's
# abstract base classes to check whether it is a nested array.
#
# Observed: 10,000 short strings take 7.8 ms as an array and 0.2 to 0.3 ms as one string. This matters for bulk inserts
# with `unnest`. The separator must not occur in the strings.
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
import time

import asyncpg

TEXTS = [f"a text of some length, number {number}" for number in range(10_000)]


async def milliseconds(connection, query, value):
    """Return the minimum CPU time of this process."""
    spent = []
    for _ in range(15):
        began = time.process_time()
        assert await connection.fetchval(query, value) == len(TEXTS)
        spent.append(time.process_time() - began)
    return min(spent) * 1000


async def main():
    connection = await asyncpg.connect(host=sys.argv[1], user="finding", database="postgres")
    array = await milliseconds(connection, "SELECT cardinality($1::text[])", TEXTS)
    joined = await milliseconds(connection, "SELECT cardinality(string_to_array($1, chr(10)))", "\n".join(TEXTS))
    print(f"as an array {array:.2f} ms, as one text {joined:.2f} ms")
    assert array > 5 * joined, "The behavior has changed."
    await connection.close()


asyncio.run(main())
END
