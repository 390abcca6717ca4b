#!/usr/bin/env bash
# coverage.py 7.18.1 on CPython 3.11: a coroutine catches `CancelledError` and returns. The lines that its caller then
# executes are reported as missed. With the same tracer, Python 3.12 records them.
# A mutation tool that selects tests by coverage therefore runs no test for such a line.
#
# Our guess was that a line counts as executed regardless of how its coroutine was resumed.
#
# Observed, as the missed lines: `3.11: return "returned"` and `3.12: none`.
set -euo pipefail
command -v micromamba >/dev/null || { echo "This script needs micromamba to install CPython from conda-forge." && exit 2; }
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
cat >program.py <<'END'
import asyncio


async def catch_cancellation():
    asyncio.current_task().cancel()
    try:
        await asyncio.Future()
    except asyncio.CancelledError:
        asyncio.current_task().uncancel()


async def main():
    await catch_cancellation()
    return "returned"


assert asyncio.run(main()) == "returned"
END
cat >report.py <<'END'
import linecache

import coverage

measurement = coverage.Coverage()
measurement.load()
_, _, missed, _ = measurement.analysis("program.py")
print("; ".join(linecache.getline("program.py", line).strip() for line in missed) or "none")
END

check() {
  micromamba create --quiet --yes --prefix "./$1" --override-channels -c conda-forge "python=$1" pip >/dev/null
  "$1/bin/python" -m pip install --quiet --disable-pip-version-check --root-user-action ignore coverage==7.18.1
  COVERAGE_CORE=ctrace "$1/bin/python" -m coverage run program.py
  seen=$("$1/bin/python" report.py)
  echo "$1: $seen"
  [ "$seen" = "$2" ] || { echo "The behavior has changed." && exit 1; }
}

check 3.11 'return "returned"'
check 3.12 none
