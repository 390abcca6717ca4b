#!/usr/bin/env bash
# aio-pika 10.2.1, aiormq 7.2.4, RabbitMQ 4.2.4: each closed aio-pika channel leaves about 4 kB in memory until its
# connection closes. aio-pika registers a callback on aiormq's `closing` property and later removes it, but that property
# returns a new future on every access. Channels that are opened through aiormq alone are freed.
#
# Expected before running: from reading both libraries, that the callbacks accumulate, at an unknown size.
# Observed: `aiormq: 0 kB per closed channel` and `aio-pika: 4 kB per closed channel`.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install RabbitMQ from conda-forge."; exit 2; }
folder=$(mktemp -d)
export HOME=$folder RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_PORT=45682 RABBITMQ_DIST_PORT=45683 ERL_EPMD_PORT=45684
export RABBITMQ_MNESIA_BASE=$folder/data RABBITMQ_LOG_BASE=$folder/log RABBITMQ_ENABLED_PLUGINS_FILE=$folder/plugins
trap 'kill $(jobs -p) 2> /dev/null; wait; "$folder/env/bin/epmd" -kill > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  rabbitmq-server=4.2.4 > /dev/null
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check aio-pika==10.2.1 aiormq==7.2.4
echo '[].' > "$folder/plugins"
PATH=$folder/env/bin:$PATH rabbitmq-server > "$folder/server" 2>&1 &
for _ in $(seq 180); do (exec 3<> /dev/tcp/127.0.0.1/45682) 2> /dev/null && break; sleep 1; done
"$folder/venv/bin/python" - <<'END'
import asyncio
import gc
import tracemalloc

import aio_pika

CHANNELS = 1000


async def measure(open_channel):
    tracemalloc.start()
    for _ in range(CHANNELS):
        channel = await open_channel()
        await channel.close()
    gc.collect()
    retained, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return round(retained / CHANNELS / 1000)


async def main():
    async with await aio_pika.connect("amqp://guest:guest@127.0.0.1:45682/") as connection:
        return await measure(connection.transport.connection.channel), await measure(connection.channel)


direct, wrapped = asyncio.run(main())
print(f"aiormq: {direct} kB per closed channel\naio-pika: {wrapped} kB per closed channel")
if direct > 0 or wrapped < 2:
    raise SystemExit("The behavior has changed.")
END
