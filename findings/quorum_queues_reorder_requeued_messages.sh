#!/usr/bin/env bash
# RabbitMQ 3.10.8, pika 1.3.1: browsing a quorum queue changes its order. A requeued message goes behind the messages
# that were requeued earlier, and closing a channel requeues its messages in an arbitrary order.
#
# Expected before running: a requeued message returns to its original position.
# Observed: `one more: [2, 3, 1, 4], closing keeps the order: False`.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install RabbitMQ from conda-forge."; exit 2; }
folder=$(mktemp -d)
export HOME=$folder RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_PORT=45722 RABBITMQ_DIST_PORT=45723 ERL_EPMD_PORT=45724
export RABBITMQ_MNESIA_BASE=$folder/data RABBITMQ_LOG_BASE=$folder/log RABBITMQ_ENABLED_PLUGINS_FILE=$folder/plugins
trap 'kill $(jobs -p) 2> /dev/null; wait; "$folder/env/bin/epmd" -kill > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  rabbitmq-server=3.10.8 pika=1.3.1 > /dev/null
cd "$folder"
PATH=$folder/env/bin:$PATH rabbitmq-server > "$folder/server" 2>&1 &
for _ in $(seq 180); do (exec 3<> /dev/tcp/127.0.0.1/45722) 2> /dev/null && break; sleep 1; done
"$folder/env/bin/python" - <<'END'
import pika

connection = pika.BlockingConnection(pika.URLParameters("amqp://guest:guest@127.0.0.1:45722"))


def browse(queue, count, *, nack):
    with connection.channel() as channel:
        messages = [channel.basic_get(queue) for _ in range(count)]
        if nack:
            channel.basic_nack(messages[-1][0].delivery_tag, multiple=True)
    connection.sleep(1)
    return [int(body) for _, _, body in messages]


with connection.channel() as channel:
    channel.confirm_delivery()
    for queue in ("nacked", "closed"):
        channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 100})
        for number in range(1, 41):
            channel.basic_publish("", queue, str(number))

browse("nacked", 3, nack=True)
browse("nacked", 1, nack=True)
before = browse("closed", 40, nack=False)
is_kept = browse("closed", 40, nack=False) == before
seen = f"one more: {browse('nacked', 4, nack=True)}, closing keeps the order: {is_kept}"
print(seen)
raise SystemExit(seen != "one more: [2, 3, 1, 4], closing keeps the order: False")
END
