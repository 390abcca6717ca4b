#!/usr/bin/env bash
# uvicorn 0.58.0 on Linux: the address families that --host accepts change with the number of workers.
#
# The same --host should give the same sockets. However, one worker binds through asyncio, and several share a socket
# that uvicorn binds itself. "::" is IPv6 only with one worker, and dual-stack with two. An empty host is dual-stack
# with one worker, and IPv4 only with two. Scaling the workers can therefore break a health probe. Needs ::1.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install -q --disable-pip-version-check uvicorn==0.58.0
cd "$directory"
echo 'async def app(scope, receive, send): pass' >app.py

venv/bin/python - <<'PY'
import socket
import subprocess
import time


def accepts(address, port):
    try:
        socket.create_connection((address, port), 5).close()
    except OSError:
        return False
    return True


def find_addresses(host, workers):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    options = [f"--host={host}", f"--port={port}", f"--workers={workers}", "--lifespan=off", "--log-level=error"]
    with subprocess.Popen(["venv/bin/uvicorn", "app:app", *options]) as server:
        while server.poll() is None and not (accepts("127.0.0.1", port) or accepts("::1", port)):
            time.sleep(0.2)
        time.sleep(1)
        addresses = [address for address in ("127.0.0.1", "::1") if accepts(address, port)]
        server.terminate()
    print(f"--host={host!r} --workers={workers}: {addresses}")
    return addresses


seen = [find_addresses(host, workers) for host in ("::", "") for workers in (1, 2)]
assert seen == [["::1"], ["127.0.0.1", "::1"], ["127.0.0.1", "::1"], ["127.0.0.1"]]
PY
