// Publish a job with STOMP:
//   node stomp.js stomp://guest:guest@localhost:61613 ada@example.org

import stompit from "stompit";

const [url, email] = process.argv.slice(2);
const { hostname, port, username, password } = new URL(url);
const connectHeaders = { host: "/", login: username, passcode: password };

stompit.connect({ host: hostname, port, connectHeaders }, (error, client) => {
  if (error) throw error;
  const headers = {
    destination: "/amq/queue/aj.v2:default:q.mail", // Unlike /queue/, this does not declare the queue.
    type: "mail:welcome",
    "amqp-message-id": `welcome-${email}`,
    persistent: "true",
    tenant: "acme",
  };
  client.send(headers, { onReceipt: () => client.disconnect() }).end(JSON.stringify({ email }));
});
