#!/usr/bin/env bash
# PostgreSQL 18.1: a prepared `id = ANY($1)` is planned again for every execution if the array is short. The generic
# plan is the same index scan, but it is priced for ten elements, so it never looks cheap enough.
#
# Guess, before running: one element never gets the generic plan. Twenty elements get it after five executions, and so
# does one element if a subquery hides the array.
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
  -o "-c listen_addresses= -k $folder/socket" start > /dev/null

sql() { env/bin/psql -h "$folder/socket" -U finding -d postgres -Atqc "$1"; }

# expect GENERIC_PLANS ARRAY_EXPRESSION LENGTH
expect() {
  local script="PREPARE lookup (int[]) AS SELECT * FROM orders WHERE id = ANY($2);" generic
  for _ in {1..100}; do script+="EXECUTE lookup('{$(seq -s, 1 "$3")}');"; done
  generic=$(sql "$script SELECT generic_plans FROM pg_prepared_statements" | tail -1)
  echo "ANY($2) with length $3: $generic of 100 executions reused a plan"
  [ "$generic" = "$1" ] || { echo "The behavior has changed."; exit 1; }
}

sql "CREATE TABLE orders (id int PRIMARY KEY, note text);
  INSERT INTO orders SELECT n, 'note' FROM generate_series(1, 100000) n ORDER BY md5(n::text); ANALYZE orders"
expect 0 "\$1" 1
expect 95 "\$1" 20
expect 95 "(SELECT \$1)::int[]" 1
