asyncapi: 3.0.0
info:
  title: actorjobs
  version: "2"
  description: >-
    The messages that an actorjobs worker receives from and sends to RabbitMQ. The version is the one in the queue
    names. wire-format.md describes each field and the outcome of each message.
defaultContentType: application/json

servers:
  rabbitmq:
    host: localhost:5672
    protocol: amqp
    protocolVersion: 0.9.1

channels:
  work:
    address: "aj.v2:{namespace}:q.{queue}"
    description: A work queue. Publish to the default exchange, with this address as the routing key,
      or to an exchange that you have bound to the queue.
    parameters:
      namespace: { $ref: "#/components/parameters/namespace" }
      queue: { description: The name of the actorjobs queue., default: default }
    messages:
      job: { $ref: "#/components/messages/job" }
      notification: { $ref: "#/components/messages/notification" }
    bindings:
      amqp: { is: queue, queue: { durable: true, exclusive: false, autoDelete: false } }
  rejected:
    address: "aj.v2:{namespace}:rejected"
    description: The messages that could not become runs.
    parameters:
      namespace: { $ref: "#/components/parameters/namespace" }
    messages:
      rejected: { $ref: "#/components/messages/rejected" }
    bindings:
      amqp: { is: queue, queue: { durable: true, exclusive: false, autoDelete: false } }
  workers:
    address: "aj.v2:{namespace}:workers"
    description: A classic queue that every worker consumes. It carries no messages, and its arguments identify the store.
    parameters:
      namespace: { $ref: "#/components/parameters/namespace" }
    bindings:
      amqp: { is: queue, queue: { durable: true, exclusive: false, autoDelete: false } }

operations:
  recordJob:
    action: receive
    summary: Record a job message as a run, then acknowledge it.
    channel: { $ref: "#/channels/work" }
    messages: [{ $ref: "#/channels/work/messages/job" }]
    bindings:
      amqp: { ack: true }
  announceRun:
    action: send
    summary: Announce a run that has been committed to the database.
    channel: { $ref: "#/channels/work" }
    messages: [{ $ref: "#/channels/work/messages/notification" }]
  rejectMessage:
    action: send
    summary: Keep a message that cannot become a run.
    channel: { $ref: "#/channels/rejected" }
    messages: [{ $ref: "#/channels/rejected/messages/rejected" }]
    bindings:
      amqp: { deliveryMode: 2, mandatory: true }

components:
  parameters:
    namespace: { description: The workers' ACTORJOBS_NAMESPACE., default: default }

  schemas:
    seconds:
      description: A number of seconds, or a string that contains one.
      type: [number, string]
    time:
      description: An RFC 3339 time with an offset. An AMQP timestamp is also accepted.
      type: string
      format: date-time

  messages:
    job:
      summary: A request for one run.
      description: >-
        Set the AMQP property `type` to the job name, and `message_id` to an idempotency key. The properties `priority`
        (1 to 9) and `user_id` are optional. The header `actorjobs-job` or the routing key of a bound exchange can
        name the job instead. In the examples, the job is `mail:welcome`.
      headers:
        type: object
        properties:
          tenant: { type: string, maxLength: 128, description: The run's tenant. Nothing verifies it. }
          traceparent: { type: string, description: The W3C trace context to continue. }
          tracestate: { type: string, description: The W3C trace state. }
          baggage: { type: string, description: The W3C baggage. }
          actorjobs-job: { type: string, description: The job name. Overrides the type property. }
          actorjobs-delay: { $ref: "#/components/schemas/seconds" }
          actorjobs-run-at: { $ref: "#/components/schemas/time" }
          actorjobs-expires-in: { $ref: "#/components/schemas/seconds" }
          actorjobs-published-at: { $ref: "#/components/schemas/time" }
          actorjobs-version: { type: [integer, string], description: The payload's version. }
          actorjobs-idempotency-key: { type: string, maxLength: 255, description: Overrides the message_id property. }
          actorjobs-run-id: { type: string, format: uuid, description: "The ID for the run, in lowercase." }
          actorjobs-attempt: { type: integer, description: Set by actorjobs.Producer for operators. }
          actorjobs-options: { type: string, description: Reserved for actorjobs.Producer. }
      payload:
        description: The job's payload, of at most 256 KiB unless the job sets max_size.
          An empty array or null means no arguments.
        type: [object, array, "null"]
      examples:
        - name: minimal
          payload: { email: ada@example.org }
        - name: traced
          headers:
            tenant: acme
            traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
            tracestate: shop=7
            baggage: plan=pro
          payload: { email: ada@example.org }
        - name: delayed
          headers: { actorjobs-delay: 600, actorjobs-expires-in: "3600", actorjobs-published-at: "2027-01-31T09:00:00Z" }
          payload: { email: ada@example.org }
        - name: scheduled
          headers:
            actorjobs-run-at: "2027-01-31T10:00:00Z"
            actorjobs-job: "mail:welcome"
            actorjobs-version: 1
            actorjobs-idempotency-key: signup-7
            actorjobs-run-id: 0194bb9e-5a80-7c3d-9f21-6b0e8d4a17c5
          payload: { email: ada@example.org }

    notification:
      summary: An announcement of runs that are already in the database. Only actorjobs sends it.
      contentType: text/plain
      bindings:
        amqp: { messageType: actorjobs.notification }
      headers:
        type: object
        required: [actorjobs-job, actorjobs-run-id, actorjobs-attempt]
        properties:
          actorjobs-job: { type: string, description: The job name. }
          actorjobs-run-id: { type: string, format: uuid }
          actorjobs-attempt: { type: integer, description: The number of the attempt that is due. }
      payload:
        description: The number of runs that the message announces.
        type: string
        pattern: "^[0-9]{1,9}$"
      examples:
        - headers: { actorjobs-job: "mail:welcome", actorjobs-run-id: 0194bb9e-5a80-7c3d-9f21-6b0e8d4a17c5, actorjobs-attempt: 1 }
          payload: "1"

    rejected:
      summary: A copy of a message that could not become a run, with its original body, properties, and headers.
      description: A message that RabbitMQ itself dead-lettered has an `x-death` header instead of these headers.
      headers:
        type: object
        properties:
          actorjobs-rejection-reason: { type: string, description: The error's class and message. }
          actorjobs-original-queue: { type: string, description: The full name of the work queue. }
          actorjobs-original-exchange: { type: string, description: The original exchange. }
          actorjobs-original-routing-key: { type: string, description: The original routing key. }
          actorjobs-original-user-id: { type: string, description: The original user_id property. }
          actorjobs-original-expiration: { type: string, description: The original expiration property. }
          actorjobs-original-cc: { type: array, description: The original CC header. }
      payload:
        description: The original body, which may not be JSON.
