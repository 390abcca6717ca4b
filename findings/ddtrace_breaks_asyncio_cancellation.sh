#!/usr/bin/env bash
# ddtrace 4.16.1 on Python 3.11: if gevent is merely installed, `except asyncio.CancelledError` no longer catches a
# cancellation under ddtrace-run. ddtrace unloads asyncio at startup, and the C extension keeps the first import's class.
#
# Expected: installing a package that is never imported changes nothing.
# Observed: the exception is caught without gevent, missed with it, and caught again if unloading is disabled.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
PATH=$directory/venv/bin:$PATH
pip install --quiet --disable-pip-version-check --no-compile ddtrace==4.16.1
cat > "$directory/check.py" <<'END'
import asyncio
import sys


async def cancel():
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    try:
        await future
    except asyncio.CancelledError:
        return "caught"
    except BaseException:
        return "missed"


outcome = asyncio.run(cancel())
print(outcome)
assert outcome == sys.argv[1], "The behavior has changed."
END
ddtrace-run python "$directory/check.py" caught
pip install --quiet --disable-pip-version-check --no-compile gevent==26.9.0
ddtrace-run python "$directory/check.py" missed
DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE=false ddtrace-run python "$directory/check.py" caught
