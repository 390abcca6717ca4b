#!/usr/bin/env bash
# aiomysql 0.3.2 with PyMySQL 1.2.4: a bytes parameter raises TypeError before the query is sent. aiomysql escapes bytes
# with a function from PyMySQL, which has replaced that function with a string so that the import keeps working. pip
# accepts the pair, and other parameter types are unaffected, so the fault appears with the first binary column.
#
# Observed: formatting a query with b"ab" works with PyMySQL 1.1.2. With 1.2.4, it raises "'str' object is not
# callable", while the same query with "ab" still works.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
cat > "$directory/check.py" <<'END'
import asyncio
import sys
from importlib.metadata import version

import aiomysql


async def main() -> None:
    connection = aiomysql.Connection()  # Formatting a query needs no server.
    connection.server_status = 0
    cursor = aiomysql.Cursor(connection)
    assert cursor.mogrify("SELECT %s", ("ab",)) == "SELECT 'ab'"
    try:
        outcome = cursor.mogrify("SELECT %s", (b"ab",))
    except TypeError as error:
        outcome = f"TypeError: {error}"
    print(f"PyMySQL {version('PyMySQL')}: {outcome}")
    assert outcome.startswith(sys.argv[1]), "The behavior has changed."


asyncio.run(main())
END
check() {
  "$directory/venv/bin/pip" install --quiet --disable-pip-version-check aiomysql==0.3.2 "PyMySQL==$1"
  "$directory/venv/bin/python" "$directory/check.py" "$2"
}
check 1.1.2 SELECT
check 1.2.4 "TypeError: 'str' object is not callable"
