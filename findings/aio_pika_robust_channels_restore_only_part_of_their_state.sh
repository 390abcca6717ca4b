#!/usr/bin/env bash
# aio-pika 10.2.11, aiormq 7.2.6, RabbitMQ 4.2.4: a robust channel is usable again after a reconnect, but without all of
# its state. It is no longer transactional, so the rest of an open transaction is delivered although the commit fails.
#
# Expected before running: this, as a reviewer had reported.
# Observed: `transaction: ChannelPreconditionFailed, delivered ['credit']`.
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
import contextlib
import logging

import aio_pika

logging.disable()
writers = []


async def forward(reader, writer):
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)


async def proxy(client_reader, client_writer):
    server_reader, server_writer = await asyncio.open_connection("127.0.0.1", 45682)
    writers.extend([client_writer, server_writer])
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.gather(forward(client_reader, server_writer), forward(server_reader, client_writer))


async def reconnect(connection, channel):
    reconnected = asyncio.Event()
    connection.reconnect_callbacks.add(lambda *_: reconnected.set())
    while writers:
        writers.pop().close()
    await reconnected.wait()
    await channel.ready()


async def drain(queue):
    bodies = []
    while message := await queue.get(fail=False, no_ack=True):
        bodies.append(message.body.decode())
    return bodies


async def interrupt_transaction(connection):
    channel = await connection.channel(publisher_confirms=False)
    await channel.declare_queue("transfers", durable=True)
    outcome = "committed"
    try:
        async with channel.transaction():
            await channel.default_exchange.publish(aio_pika.Message(b"debit"), "transfers")
            await reconnect(connection, channel)
            await channel.default_exchange.publish(aio_pika.Message(b"credit"), "transfers")
    except aio_pika.AMQPException as error:
        outcome = type(error).__name__
    await asyncio.sleep(1)
    queue = await (await connection.channel()).get_queue("transfers")
    return f"{outcome}, delivered {await drain(queue)}"


async def main():
    server = await asyncio.start_server(proxy, "127.0.0.1", 0)
    url = f"amqp://guest:guest@127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    async with await aio_pika.connect_robust(url, reconnect_interval=0.5) as connection:
        return await interrupt_transaction(connection)


transaction = asyncio.run(main())
print(f"transaction: {transaction}")
if transaction != "ChannelPreconditionFailed, delivered ['credit']":
    raise SystemExit("The behavior has changed.")
END
