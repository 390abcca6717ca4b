#!/usr/bin/env bash
# kombu 5.7.0 with Redis 7.0: a message that is on its way to a consumer is nowhere in Redis, although nobody has
# acknowledged it.
#
# drain_events() returns at its time-out while its BRPOP still waits in the server. The next message is popped for this
# consumer, and enters the table of unacknowledged messages only when the consumer reads its socket again. If the process
# ends before that, no visibility timeout brings the message back, whatever acks_late says.
# Seen: "on its way: 0 in the queue, 0 unacknowledged", then "received: 0 in the queue, 1 unacknowledged".
#
# Needs a server: REDIS_URL, by default redis://localhost.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q --disable-pip-version-check kombu==5.7.0 redis==6.4.0 packaging==25.0

seen=$("$folder/venv/bin/python" - "${REDIS_URL:-redis://localhost}" <<'PY'
import sys
from contextlib import suppress
from uuid import uuid4

from kombu import Connection, Queue
from redis import Redis

url, name, got = sys.argv[1], uuid4().hex, []
server = Redis.from_url(url)
options = {"unacked_key": f"{name}.unacked", "unacked_index_key": f"{name}.index", "polling_interval": 30}


def show(when):
    print(f"{when}: {server.llen(name)} in the queue, {server.hlen(options['unacked_key'])} unacknowledged")


with Connection(url, transport_options=options) as consumer, Connection(url) as producer:
    with consumer.Consumer([Queue(name)], on_message=got.append):
        with suppress(TimeoutError):
            consumer.drain_events(timeout=0.1)
        producer.Producer().publish("hello", routing_key=name)
        show("on its way")
        consumer.drain_events(timeout=1)
        show("received")
        got[0].ack()
PY
)
printf '%s\n' "$seen"
[ "$seen" = $'on its way: 0 in the queue, 0 unacknowledged\nreceived: 0 in the queue, 1 unacknowledged' ]
