#!/usr/bin/env bash
# uvicorn 0.58.0: a request can start with the context variables of the previous request on its connection.
#
# The guess was that a middleware only has to reset its variable before it returns. However, a large body pauses the
# transport, and receive() or the final send() resumes it. asyncio then registers the socket's reader with a copy of the
# request's context, from which the next request's task is created. A small body doesn't leak, and --reset-contextvars
# prevents the leak.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install -q --disable-pip-version-check uvicorn==0.58.0
cd "$directory"

cat >app.py <<'PY'
from contextvars import ContextVar

account = ContextVar("account", default="none")


async def app(scope, receive, send):
    inherited = account.get()
    token = account.set("first")
    while (await receive()).get("more_body"):
        pass
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": inherited.encode()})
    account.reset(token)
PY

venv/bin/python - <<'PY'
import http.client
import socket
import subprocess


def find_inherited(size, *flags):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = [f"--fd={listener.fileno()}", "--lifespan=off", "--log-level=error", *flags]
        with subprocess.Popen(["venv/bin/uvicorn", "app:app", *options], pass_fds=[listener.fileno()]) as server:
            connection = http.client.HTTPConnection(*listener.getsockname(), timeout=60)
            connection.request("POST", "/", b"x" * size)
            connection.getresponse().read()
            connection.request("GET", "/")
            inherited = connection.getresponse().read().decode()
            connection.close()
            server.terminate()
    print(f"After {size} bytes {' '.join(flags)}: the second request inherited {inherited!r}")
    return inherited


seen = [find_inherited(1000), find_inherited(1_000_000), find_inherited(1_000_000, "--reset-contextvars")]
assert seen == ["none", "first", "none"]
PY
