// Publish a job from Node.js with amqplib. Start the worker from ../producer.py, then run:
//   npm install
//   node publish.js ada@example.org

import { randomBytes } from "node:crypto";
import amqp from "amqplib";

const url = process.env.ACTORJOBS_BROKER_URL ?? "amqp://guest:guest@localhost/";
const namespace = process.env.ACTORJOBS_NAMESPACE ?? "default";
const queue = `aj.v2:${namespace}:q.mail`; // The worker declares it.
const email = process.argv[2] ?? "ada@example.org";

// In a traced service, let OpenTelemetry inject the current context into the headers instead.
const traceId = randomBytes(16).toString("hex");
const traceparent = `00-${traceId}-${randomBytes(8).toString("hex")}-01`;

const connection = await amqp.connect(url);
try {
  const channel = await connection.createConfirmChannel();
  // RabbitMQ returns an unroutable message and then confirms it, so a confirm alone proves nothing.
  let returned = false;
  channel.on("return", () => (returned = true));

  channel.sendToQueue(queue, Buffer.from(JSON.stringify({ email })), {
    type: "mail:welcome", // The job name.
    messageId: `welcome-${email}`, // Publishing the same ID again creates no second run.
    contentType: "application/json",
    persistent: true,
    mandatory: true,
    headers: { tenant: "acme", traceparent },
  });
  await channel.waitForConfirms();
  if (returned) throw new Error(`Queue ${queue} does not exist. Start a worker first.`);
  console.log(`published in trace ${traceId}`);
} finally {
  await connection.close();
}
