#!/usr/bin/env bash
# CPython 3.13 and 3.14 from conda-forge: a task is canceled while it awaits `asyncio.shield(work)`. It then awaits
# `work` itself, and catches the error that `work` raises. Python 3.14 still reports that error to the event loop's
# exception handler, which logs it with a traceback. `asyncio.wait({work})` protects the work without the report.
#
# Our guess was that asyncio reports only an exception that was never retrieved.
#
# Observed, as the number of reports with `shield` and with `wait`: `3.13: 0 0` and `3.14: 1 0`.
set -euo pipefail
command -v micromamba >/dev/null || { echo "This script needs micromamba to install CPython from conda-forge." && exit 2; }
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cat >"$directory/probe.py" <<'END'
import asyncio
from contextlib import suppress


async def count_reports(protect):
    async def fail():
        await asyncio.sleep(0.1)
        raise ConnectionError

    reports = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: reports.append(context))
    work = asyncio.create_task(fail())
    with suppress(TimeoutError):
        async with asyncio.timeout(0):
            await protect(work)
    with suppress(ConnectionError):
        await work
    await asyncio.sleep(0.1)
    return len(reports)


print(*(asyncio.run(count_reports(protect)) for protect in (asyncio.shield, lambda work: asyncio.wait({work}))))
END

check() {
  micromamba create --quiet --yes --prefix "$directory/$1" --override-channels -c conda-forge "python=$1" >/dev/null
  seen=$("$directory/$1/bin/python" "$directory/probe.py")
  echo "$1: $seen"
  [ "$seen" = "$2" ] || { echo "The behavior has changed." && exit 1; }
}

check 3.13 "0 0"
check 3.14 "1 0"
