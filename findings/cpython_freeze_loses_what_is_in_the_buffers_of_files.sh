#!/usr/bin/env bash
# CPython 3.14.2 (also 3.11.7, 3.12.1 and 3.13.0): after `gc.freeze()`, a file that a module opens and never closes is
# not flushed at exit. Its buffered data is lost without an error or a warning. Forking servers call `gc.freeze()`, as
# the `gc` documentation recommends.
#
# Observed: the file contains the line without `gc.freeze()`, and is empty with it. Calling `gc.unfreeze()` before exit
# avoids the loss.
#
# Cause: the function that writes the file forms a reference cycle with its module's globals. Only a collection frees a
# cycle, and collections skip frozen objects.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install Python from conda-forge."; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge python=3.14.2 > /dev/null
cat > "$folder/audit.py" <<'END'
out = open("audit.txt", "w")


def note():
    out.write("a line\n")
END
cat > "$folder/main.py" <<'END'
import gc
import sys

import audit

if "freeze" in sys.argv:
    gc.freeze()
audit.note()
if "unfreeze" in sys.argv:
    gc.unfreeze()
END
cd "$folder"
seen=
for words in "" "freeze" "freeze unfreeze"; do
  # shellcheck disable=SC2086  # Split into arguments.
  env/bin/python main.py $words
  size=$(wc -c < audit.txt)
  echo "main.py $words: $size bytes"
  seen+="$size "
done
[ "$seen" = "7 0 7 " ] || { echo "The behavior has changed."; exit 1; }
