#!/usr/bin/env bash
# asyncpg 0.32.0, CPython 3.11: canceling a task while `connect()` opens its socket leaves an unretrieved
# ConnectionError in the future that awaits the server's TLS response. This happens when a web server cancels the
# request of a disconnected client. The next garbage collection reports the error to the event loop, so it is logged
# outside any request, or fails an unrelated test if warnings are errors. With `ssl=False`, the future does not exist.
#
# Observed: "Future exception was never retrieved ... unexpected connection_lost() call" at two of twelve cancellation
# points.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check asyncpg==0.32.0
"$folder/venv/bin/python" - <<'END'
import asyncio
import gc
import socket
from contextlib import suppress

import asyncpg


async def reports(**options):
    """Return the errors reported when `connect()` is canceled after 0, 1, 2... loop iterations."""
    heard = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: heard.append(context["exception"]))
    server = socket.create_server(("127.0.0.1", 0))
    for turns in range(12):
        connecting = asyncio.create_task(
            asyncpg.connect(host="127.0.0.1", port=server.getsockname()[1], user="finding", database="any", **options)
        )
        for _ in range(turns):
            await asyncio.sleep(0)
        connecting.cancel()
        with suppress(asyncio.CancelledError):
            await connecting
        await asyncio.sleep(0.02)
        gc.collect()
    return heard


async def main():
    by_default, without_tls = await reports(), await reports(ssl=False)
    print(f"by default: {len(by_default)} unretrieved errors, {by_default[:1]}; with ssl=False: {len(without_tls)}")
    if not by_default or without_tls:
        raise SystemExit("The behavior has changed.")


asyncio.run(main())
END
