#!/usr/bin/env bash
# RabbitMQ 3.10.8, rhea 3.0.5, amqplib 2.4.4: when an AMQP 0-9-1 consumer receives a message that was published with
# AMQP 1.0, it sees a `type` property that the publisher never set. The value describes the body's encoding, so a
# consumer that selects its handler by `type` looks for one named "binary". The application properties arrive as a
# single encoded header.
#
# Expected before running: no `type`, and one header per application property.
# Observed: `type: binary, tenant header: undefined, encoded header: true`.
set -euo pipefail
command -v micromamba > /dev/null || { echo "This script needs micromamba to install RabbitMQ from conda-forge."; exit 2; }
folder=$(mktemp -d)
npm install --prefix "$folder" --silent --ignore-scripts --no-audit --no-fund rhea@3.0.5 amqplib@2.4.4
export HOME=$folder RABBITMQ_NODENAME=finding@localhost RABBITMQ_NODE_PORT=45712 RABBITMQ_DIST_PORT=45713 ERL_EPMD_PORT=45714
export RABBITMQ_MNESIA_BASE=$folder/data RABBITMQ_LOG_BASE=$folder/log RABBITMQ_ENABLED_PLUGINS_FILE=$folder/plugins
trap 'kill $(jobs -p) 2> /dev/null; wait; "$folder/env/bin/epmd" -kill > /dev/null 2>&1; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --root-prefix "$folder/root" --prefix "$folder/env" --override-channels -c conda-forge \
  rabbitmq-server=3.10.8 > /dev/null
cd "$folder"
echo '[rabbitmq_amqp1_0].' > "$folder/plugins"
PATH=$folder/env/bin:$PATH rabbitmq-server > "$folder/server" 2>&1 &
for _ in $(seq 180); do (exec 3<> /dev/tcp/127.0.0.1/45712) 2> /dev/null && break; sleep 1; done
node --input-type=module - <<'END'
import { once } from "node:events";
import amqp from "amqplib";
import rhea from "rhea";

const channel = await (await amqp.connect("amqp://guest:guest@127.0.0.1:45712")).createChannel();
await channel.assertQueue("orders");
const connection = rhea.connect({ host: "127.0.0.1", port: 45712, username: "guest", password: "guest" });
const sender = connection.open_sender("/amq/queue/orders");
await once(sender, "sendable");
sender.send({ application_properties: { tenant: "acme" }, body: rhea.message.data_section(Buffer.from("{}")) });
const { type, headers } = (await new Promise((resolve) => channel.consume("orders", resolve))).properties;
const seen = `type: ${type}, tenant header: ${headers.tenant}, encoded header: ${"x-amqp-1.0-app-properties" in headers}`;
console.log(seen);
process.exit(seen === "type: binary, tenant header: undefined, encoded header: true" ? 0 : 1);
END
