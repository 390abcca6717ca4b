#!/usr/bin/env bash
# kombu 5.7.0, Redis 7.0: a message in transit to a consumer is not stored anywhere in Redis, although it has not been
# acknowledged.
#
# drain_events() returns at its timeout while its BRPOP is still waiting on the server. The next message is popped for
# this consumer, but is recorded as unacknowledged only when the consumer next reads its socket. If the process exits
# first, no visibility timeout restores the message, regardless of acks_late.
#
# Observed: "on its way: 0 in the queue, 0 unacknowledged", then "received: 0 in the queue, 1 unacknowledged".
#
# Needs a Redis server at REDIS_URL (default: redis://localhost).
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
