#!/usr/bin/env bash
# SQLAlchemy 2.1.10 with MariaDB 10.11: `column.in_([])` matches rows if the column's type has a `bind_expression`.
#
# Guess: an empty list matches nothing, whatever the type. In fact, SQLAlchemy wraps the type's function around its
# placeholder for the empty set, which has unbalanced parentheses. The condition becomes
# `id IN (unhex(NULL) AND (1 != 1))`, which is `id IN (0)`. The server then compares binary IDs as numbers, so every ID
# that does not start with a digit matches. Seen: 2 of 2 rows with the wrapped type, and 0 with plain BINARY.
#
# Needs mariadbd (Debian: mariadb-server-core).
set -euo pipefail
directory=$(mktemp -d)
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install -q --disable-pip-version-check sqlalchemy==2.1.10 pymysql==1.1.1 2>/dev/null
mkdir -p "$directory/data/shop"
PATH=$PATH:/usr/sbin mariadbd --no-defaults --user="$(id -un)" --datadir="$directory/data" --skip-grant-tables \
  --skip-networking --socket="$directory/socket" 2>/dev/null &
trap 'kill $!; wait; rm -rf "$directory"' EXIT
for _ in {1..600}; do [ -S "$directory/socket" ] || sleep 0.1; done

"$directory/venv/bin/python" - "$directory/socket" <<'PY'
import sys

from sqlalchemy import BINARY, column, create_engine, func, select, table


class Hex(BINARY):
    def bind_expression(self, value):
        return func.unhex(value)


with create_engine(f"mysql+pymysql://root@/shop?unix_socket={sys.argv[1]}").begin() as connection:
    connection.exec_driver_sql("CREATE TABLE orders (id BINARY(2) PRIMARY KEY)")
    connection.exec_driver_sql("INSERT INTO orders VALUES (x'01a2'), (x'01a3')")
    count = select(func.count()).select_from(table("orders"))
    seen = {kind.__name__: connection.scalar(count.where(column("id", kind(2)).in_([]))) for kind in (Hex, BINARY)}
print("Rows that match an empty list:", seen)
assert seen == {"Hex": 2, "BINARY": 0}
PY
