#!/usr/bin/env bash
# PostgreSQL 18.1: a transaction that has an ID and writes a commit record still does not wait for the synchronous
# standby, unless it wrote WAL before the commit. `SELECT pg_current_xact_id()` is therefore no replication barrier.
#
# Guess, before running: the ID alone does not wait, but WAL from a subtransaction that was rolled back does, although
# that transaction commits no change either.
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
as_owner env/bin/pg_ctl -D "$folder/data" -w -l "$folder/data/log" \
  -o "-c listen_addresses= -k $folder/socket -c synchronous_standby_names=missing" start > /dev/null

sql() { env/bin/psql -h "$folder/socket" -U finding -d postgres -Atqc "$1"; }

# expect waits|returns SQL
expect() {
  local result=returns
  sql "$2" > /dev/null 2>&1 &
  while kill -0 $! 2> /dev/null; do
    [ -z "$(sql "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")" ] || result=waits
  done
  wait $!
  echo "$result: $2"
  [ "$result" = "$1" ] || { echo "The behavior has changed."; exit 1; }
}

expect waits "CREATE TABLE orders ()"
expect returns "SELECT pg_current_xact_id()"
expect waits "BEGIN; SAVEPOINT s; SELECT pg_logical_emit_message(true, 'finding', ''); ROLLBACK TO s; COMMIT"
