#!/usr/bin/env bash
# anyio 4.16.0 and 4.17.0 on asyncio, CPython 3.11: `asyncio.timeout()` around `anyio.to_thread.run_sync()` raises on
# time in 4.16.0, while the thread is still running. In 4.17.0, it raises only after the thread has returned, so a minor
# upgrade changes what a job's timeout does. `abandon_on_cancel=True` gives the earlier behavior in both versions.
#
# Our guess was that anyio's shield applies only to its own cancel scopes, and never to `Task.cancel()`.
#
# Observed, as the state of the thread when the timeout is raised, without and with `abandon_on_cancel`:
# `4.16.0: running running` and `4.17.0: finished running`.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
cat >"$folder/probe.py" <<'END'
import asyncio
import threading
import time

import anyio.to_thread


async def state_at_timeout(abandon):
    finished = threading.Event()

    def work():
        time.sleep(3)
        finished.set()

    try:
        async with asyncio.timeout(1):
            await anyio.to_thread.run_sync(work, abandon_on_cancel=abandon)
    except TimeoutError:
        return "finished" if finished.is_set() else "running"


print(*(asyncio.run(state_at_timeout(abandon)) for abandon in (False, True)))
END

check() {
  "$folder/bin/pip" install --quiet --disable-pip-version-check "anyio==$1"
  seen=$("$folder/bin/python" "$folder/probe.py")
  echo "$1: $seen"
  [ "$seen" = "$2" ] || { echo "The behavior has changed." && exit 1; }
}

check 4.16.0 "running running"
check 4.17.0 "finished running"
