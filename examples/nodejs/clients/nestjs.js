// Publish a job with a NestJS client:
//   node nestjs.js amqp://guest:guest@localhost:5672 ada@example.org

import "reflect-metadata";
import { ClientProxyFactory, RmqRecordBuilder, Transport } from "@nestjs/microservices";
import { lastValueFrom } from "rxjs";

const [url, email] = process.argv.slice(2);
const client = ClientProxyFactory.create({
  transport: Transport.RMQ,
  options: {
    urls: [url],
    queue: "aj.v2:default:q.mail",
    noAssert: true, // The worker declares the queue.
    persistent: true,
    // Send the bare payload instead of {pattern, data}, and the pattern as the job name.
    serializer: {
      serialize: ({ pattern, data: record }) => ({
        options: { ...record.options, type: pattern },
        toJSON: () => record.data,
      }),
    },
  },
});

const options = { messageId: `welcome-${email}`, headers: { tenant: "acme" } };
await lastValueFrom(client.emit("mail:welcome", new RmqRecordBuilder({ email }).setOptions(options).build()));
await client.close();
