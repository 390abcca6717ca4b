// Publish a job with AMQP 1.0:
//   node amqp10.js amqp://guest:guest@localhost:5672 ada@example.org
// RabbitMQ 3.10 does not convert application properties to headers, so the routing key names the job there. Bind the
// work queue to amq.topic with the key mail:welcome.

import { once } from "node:events";
import rhea from "rhea";

const [url, email] = process.argv.slice(2);
const { hostname, port, username, password } = new URL(url);
const queue = "aj.v2:default:q.mail";

const connection = rhea.connect({ host: hostname, port, username, password, reconnect: false });
await once(connection, "connection_open");
const isVersion3 = connection.properties.version.startsWith("3.");
const address = isVersion3 ? "/exchange/amq.topic/mail:welcome" : `/queues/${encodeURIComponent(queue)}`;
const sender = connection.open_sender(address);
await once(sender, "sendable");
sender.send({
  message_id: `welcome-${email}`,
  durable: true,
  application_properties: isVersion3 ? {} : { "actorjobs-job": "mail:welcome", tenant: "acme" },
  // Any other kind of body reaches the worker in AMQP 1.0's binary encoding.
  body: rhea.message.data_section(Buffer.from(JSON.stringify({ email }))),
});
await once(sender, "accepted");
connection.close();
