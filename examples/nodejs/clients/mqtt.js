// Publish a job with MQTT. Bind the work queue to amq.topic with the routing key mail:welcome, then run:
//   node mqtt.js mqtt://guest:guest@localhost:1883 ada@example.org
// Add the argument 5 for MQTT 5, which requires RabbitMQ 3.13.

import mqtt from "mqtt";

const [url, email, version] = process.argv.slice(2);
const client = await mqtt.connectAsync(url, { protocolVersion: version === "5" ? 5 : 4 });
// The topic becomes the routing key, which names the job.
await client.publishAsync("mail:welcome", JSON.stringify({ email }), {
  qos: 1,
  // Only MQTT 5 sends these.
  properties: { userProperties: { tenant: "acme", "actorjobs-idempotency-key": `welcome-${email}` } },
});
await client.endAsync();
