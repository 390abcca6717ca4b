#!/usr/bin/env bash
# MySQL 9.5.0: a recursive query that steps through the distinct values of an indexed column (`ORDER BY value LIMIT 1`
# in a subquery with `value > previous.value`) does not seek. It scans the index from the start at each step, although
# EXPLAIN shows that the index is used. PostgreSQL 15 and SQLite seek, and read one entry per value.
#
# Observed with 200 values of 50 rows each: with a constant, the next value is found immediately. The recursive query
# reads 1,005,000 entries, 100 times the number of rows.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install MySQL from conda-forge."; exit 2; }
folder=$(mktemp -d)
trap 'kill $(cat "$folder/pid" 2> /dev/null) 2> /dev/null; wait; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  mysql-server=9.5.0 mysql-client=9.5.0 > /dev/null
mysqld() { "$folder/env/bin/mysqld" --no-defaults --user="$(id -un)" --datadir="$folder/data" "$@"; }
mysqld --initialize-insecure 2> "$folder/log"
mysqld --socket="$folder/socket" --pid-file="$folder/pid" --skip-networking --mysqlx=OFF 2>> "$folder/log" &
sql() { "$folder/env/bin/mysql" --no-defaults --user=root --socket="$folder/socket" --skip-column-names --batch "$@"; }
for _ in $(seq 60); do sql -e "SELECT 1" > /dev/null 2>&1 && break; sleep 1; done
sql -e "CREATE DATABASE finding"
sql finding > "$folder/seen" <<'END'
SET cte_max_recursion_depth = 20000;
CREATE TABLE entries (id int PRIMARY KEY, value int NOT NULL, KEY by_value (value));
INSERT INTO entries WITH RECURSIVE n AS (SELECT 0 AS i UNION ALL SELECT i + 1 FROM n WHERE i < 9999) SELECT i, i MOD 200 FROM n;
ANALYZE TABLE entries;
FLUSH STATUS;
SELECT 'next', value FROM entries WHERE value > 100 ORDER BY value LIMIT 1;
SHOW STATUS LIKE 'Handler_read_next';
FLUSH STATUS;
WITH RECURSIVE found (value) AS (
  SELECT min(value) FROM entries
  UNION ALL
  SELECT (SELECT value FROM entries WHERE value > found.value ORDER BY value LIMIT 1) FROM found WHERE value IS NOT NULL)
SELECT 'found', count(value) FROM found;
SHOW STATUS LIKE 'Handler_read_next';
END
grep -v analyze "$folder/seen"
python3 - "$folder/seen" <<'END'
import sys

rows = [line.split() for line in open(sys.argv[1])]
reads = [int(row[1]) for row in rows if row[0] == "Handler_read_next"]
assert ["found", "200"] in rows, "The behavior has changed."
assert reads[0] <= 1 and reads[1] > 500_000, f"The behavior has changed: {reads}"
END
