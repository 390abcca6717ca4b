#!/usr/bin/env bash
# MySQL 9.5.0: information_schema.innodb_trx stays stale for as long as it is read more than ten times per second.
# InnoDB refreshes its cache only after 0.1 s without a read, so each read postpones the refresh for all sessions. A
# loop that waits for a transaction to appear or finish can wait forever.
#
# Observed: a transaction begins while a session reads the table every 20 ms. It is missing from 100 reads over two
# seconds, and appears after a pause of 0.3 s.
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
{
  read='SELECT "open", count(*) FROM information_schema.innodb_trx;'
  echo "$read DO sleep(0.3); $read"
  for _ in $(seq 150); do echo "DO sleep(0.02); $read"; done
  echo "DO sleep(0.3); $read"
} > "$folder/reader"
sql < "$folder/reader" > "$folder/seen" &
reader=$!
sleep 1
sql -e "START TRANSACTION WITH CONSISTENT SNAPSHOT; DO sleep(8)" &
wait "$reader"
python3 - "$folder/seen" <<'END'
import sys

*during, after = [int(line.split()[1]) for line in open(sys.argv[1])]
print(f"{len(during)} reads showed at most {max(during)} transactions, the one after a pause {after}")
assert (max(during), after) == (0, 1), "The behavior has changed."
END
