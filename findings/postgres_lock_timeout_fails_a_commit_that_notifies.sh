#!/usr/bin/env bash
# PostgreSQL 18.1: `lock_timeout` can fail the COMMIT of a transaction that sent NOTIFY, and its rows are lost. Such a
# commit waits for one lock that all databases of the server share, and a slow commit in another database holds it.
# The error is "canceling statement due to lock timeout". The same transaction without NOTIFY commits.
#
# Guess, before running: the commit with NOTIFY fails, although it shares no table, channel, or database with the other.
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

sql() { env/bin/psql -h "$folder/socket" -U finding -d "$1" -Atq -c "SET synchronous_commit = local" -c "$2"; }

sql postgres "CREATE DATABASE shop"
sql shop "CREATE TABLE orders (note text)"
# This commit is slow because it waits for a standby.
sql postgres "SET synchronous_commit = on; CREATE TABLE other (); NOTIFY other" > /dev/null 2>&1 &
until [ -n "$(sql postgres "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")" ]; do sleep 0.1; done

order="BEGIN; SET LOCAL lock_timeout = '200ms'; INSERT INTO orders VALUES"
sql shop "$order ('plain'); COMMIT"
error=$(sql shop "$order ('notifying'); NOTIFY orders; COMMIT" 2>&1 || true)
saved=$(sql shop "SELECT string_agg(note, ' ') FROM orders")
echo "$error"
echo "saved: $saved"
[[ $error = *"lock timeout"* && $saved = plain ]] || { echo "The behavior has changed."; exit 1; }
