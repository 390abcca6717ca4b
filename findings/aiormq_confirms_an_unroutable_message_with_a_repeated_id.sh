#!/usr/bin/env bash
# aio-pika 10.2.11, aiormq 7.2.6, RabbitMQ 4.2.4: with publisher confirms and `on_return_raises=True`, publishing a
# mandatory message to a queue that does not exist raises `PublishError`. The driver matches a returned message to its
# publish by `message_id`, though. If two messages with the same ID are in flight, as with an application-level retry,
# only one raises. The other is reported as confirmed although RabbitMQ discarded it.
#
# Expected before running: one of the two publishes is wrongly confirmed.
# Observed: `distinct IDs: PublishError, PublishError` and `same ID: Ack, PublishError`.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install RabbitMQ from conda-forge."; exit 2; }
folder=$(mktemp -d)
export HOME=$folder RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_PORT=45682 RABBITMQ_DIST_PORT=45683 ERL_EPMD_PORT=45684
export RABBITMQ_MNESIA_BASE=$folder/data RABBITMQ_LOG_BASE=$folder/log RABBITMQ_ENABLED_PLUGINS_FILE=$folder/plugins
trap 'kill $(jobs -p) 2> /dev/null; wait; "$folder/env/bin/epmd" -kill > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  rabbitmq-server=4.2.4 > /dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check aio-pika==10.2.11 aiormq==7.2.6
echo '[].' > "$folder/plugins"
PATH=$folder/env/bin:$PATH rabbitmq-server > "$folder/server" 2>&1 &
for _ in $(seq 180); do (exec 3<> /dev/tcp/127.0.0.1/45682) 2> /dev/null && break; sleep 1; done
"$folder/venv/bin/python" - <<'END'
import asyncio
import logging

import aio_pika

logging.disable()


async def publish_together(*message_ids):
    async with await aio_pika.connect("amqp://guest:guest@127.0.0.1:45682/") as connection:
        exchange = (await connection.channel(on_return_raises=True)).default_exchange
        publishes = [exchange.publish(aio_pika.Message(b"{}", message_id=id), "missing") for id in message_ids]
        results = await asyncio.gather(*publishes, return_exceptions=True)
    return ", ".join(sorted(type(result).__name__ for result in results))


distinct = asyncio.run(publish_together("order-7", "order-8"))
same = asyncio.run(publish_together("order-7", "order-7"))
print(f"distinct IDs: {distinct}\nsame ID: {same}")
if (distinct, same) != ("PublishError, PublishError", "Ack, PublishError"):
    raise SystemExit("The behavior has changed.")
END
