#!/usr/bin/env bash
# kombu 5.7.0, Redis 7.0: after one consumer dies, the others may ignore the visibility timeout for five minutes.
#
# Each consumer periodically restores overdue messages while holding a lock in Redis. The lock is not tied to a live
# owner, and expires after `unacked_mutex_expire` (300 s by default). If a process dies while holding it, the others
# silently skip their checks, however short the visibility timeout is. No message is lost.
#
# Observed: "0 in the queue, the lock lasts 5 more minutes", then "without the lock: 1 in the queue".
#
# Needs a Redis server at REDIS_URL (default: redis://localhost).
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check kombu==5.7.0 redis==6.4.0 packaging==25.0

seen=$("$folder/venv/bin/python" - "${REDIS_URL:-redis://localhost}" <<'PY'
import os
import sys
import time
from uuid import uuid4

from kombu import Connection
from redis import Redis

url, name = sys.argv[1], uuid4().hex
keys = {f"unacked{part}_key": f"{name}.unacked{part}" for part in ("", "_index", "_mutex")}
options = {"visibility_timeout": 1, **keys}

if os.fork() == 0:
    dying = Connection(url, transport_options=options)
    queue = dying.SimpleQueue(name)
    queue.put("hello")
    queue.get(timeout=10)
    time.sleep(1.5)
    queue.channel.qos.restore_by_tag = lambda *_: os._exit(0)  # Exit while holding the lock.
    queue.channel.qos.restore_visible(interval=1)
    os._exit(1)
assert os.wait()[1] == 0

server, lock = Redis.from_url(url), keys["unacked_mutex_key"]
with Connection(url, transport_options=options) as other:
    other.default_channel.qos.restore_visible(interval=1)
    print(f"{server.llen(name)} in the queue, the lock lasts {round(server.ttl(lock) / 60)} more minutes")
    server.delete(lock)
    other.default_channel.qos.restore_visible(interval=1)
    print(f"without the lock: {server.llen(name)} in the queue")
server.delete(name, f"_kombu.binding.{name}")
PY
)
printf '%s\n' "$seen"
[ "$seen" = $'0 in the queue, the lock lasts 5 more minutes\nwithout the lock: 1 in the queue' ]
