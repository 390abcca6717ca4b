#!/usr/bin/env bash
# MariaDB 10.11.19: with an index on (period, ended), `WHERE period IS NULL ORDER BY period, ended LIMIT 10` reads and
# sorts every matching row, although it asks for the order of the index.
#
# Guess, before running: it reads only ten rows if `period` is left out of ORDER BY, or if it equals a number.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -qq download mariadb-{server,client}-core=1:10.11.19-0+deb12u1 2> /dev/null ||
  { echo "This script needs the packages of Debian 12, and MariaDB's shared libraries."; exit 2; }
for package in ./*.deb; do dpkg --extract "$package" .; done
mkdir data
usr/sbin/mariadbd --no-defaults --user="$(id -un)" --basedir="$folder/usr" --datadir="$folder/data" \
  --socket="$folder/socket" --skip-networking --skip-grant-tables 2> log &
sql() { usr/bin/mariadb --no-defaults --socket="$folder/socket" --skip-column-names --batch -e "$@"; }
for _ in $(seq 60); do sql "CREATE DATABASE finding" 2> /dev/null && break; sleep 1; done
sql "CREATE TABLE runs (id int PRIMARY KEY, period int, ended int NOT NULL, KEY (period, ended));
  INSERT INTO runs SELECT seq, IF(seq MOD 2, NULL, 60), seq FROM seq_1_to_20000" finding

# expect READS CLAUSES
expect() {
  local reads
  reads=$(sql "SELECT id FROM runs $2 LIMIT 10; SHOW STATUS LIKE 'Handler_read_next'" finding | tail -n 1 | cut -f 2)
  echo "$reads reads after the first: $2"
  [ "$reads" = "$1" ] || { echo "The behavior has changed."; exit 1; }
}

expect 9 "WHERE period = 60 ORDER BY period, ended"
expect 9 "WHERE period IS NULL ORDER BY ended"
expect 10000 "WHERE period IS NULL ORDER BY period, ended"
