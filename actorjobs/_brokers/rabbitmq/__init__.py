"""The RabbitMQ broker, with a work queue per job queue and TTL queues for delays.

A work queue carries two kinds of message. A *notification* stands for a run that is
already in the store. A *job message* comes from a `Producer` or another AMQP client,
and is the only copy of its job until a worker has *recorded* it as a run. Either kind
wakes the pool, which then claims runs from the store.

Acknowledging a notification:
    A consumer holds one unacknowledged message per run in flight, and acknowledges the
    oldest whenever an attempt is settled, whatever its outcome. Messages are counted,
    never matched to runs, because the store decides which run is next. A wrong count
    affects RabbitMQ's statistics, but not execution. `ledger.py` has all the rules,
    including those for surplus messages.

Acknowledging a job message:
    A job message is never acknowledged before its run is committed or, if it is
    invalid, before its copy in the rejected-messages queue is confirmed. It is then
    acknowledged immediately, with one exception. If the new run is due and the message
    has an ID that makes a redelivery harmless, the message becomes the run's
    notification, and is acknowledged as above. An invalid message that cannot be copied
    gets `basic.reject` instead. See `QueueConsumer._process_job` and `intake.py`.

The return of a retry:
    A failed attempt never nacks or requeues a message.

    1. The engine commits the failed attempt and the run's new due time, which makes
       the retry durable. It passes the backoff to `RabbitNotifier.notify`.
    2. `Publisher.announce` buffers a new notification, which a background task
       publishes. `Topology.route` encodes the delay in the routing key.
    3. The notification waits in one TTL queue per set bit of the delay. Dead-letter
       exchanges move it to the next TTL queue, and finally to the work queue.
    4. `QueueConsumer` receives it slightly early and wakes the pool, which claims the
       run from the store once it is due. If the pool is idle until then, the
       notification is acknowledged as surplus before the retry starts.

    A backoff under 200 ms skips the TTL queues. For a backoff of up to one second, the
    worker that recorded the failure also sets a timer. Workers poll the store too,
    which covers a lost notification and a backoff of more than 29 hours.

Modules:
    notifier: Assemble the other modules into a `Notifier`. Start reading here.
    topology, declaration: Describe and declare the work queues, the delay queues, and
        the rejected-messages queue.
    membership: Refuse to consume alongside the workers of another store.
    notifications: Publish one notification per run, within a budget and without
        confirms.
    confirms: Publish job messages and rejected copies, with confirms.
    consumer, subscription, ledger, pace: Consume a work queue for its pool.
    intake: Record a job message, or copy it to the rejected-messages queue.
    depth: Correct the depth of a queue that has a backlog.
    policies: Detect a TTL or length policy, under which a queue is drained instead.
    cleanup: Remove notifications from the rejected-messages queue, and from work
        queues without consumers.
    url, connection: Connect and reconnect.
    replies: Match the text of an error, where RabbitMQ's reply code is ambiguous.

aio-pika opens the connections, and applications can use its API through
`runtime.broker.connection`. The channels come from aiormq, on which aio-pika is built,
because aiormq can publish a batch without waiting for each write.
"""

from actorjobs._brokers.rabbitmq.confirms import JobPublisher
from actorjobs._brokers.rabbitmq.connection import connect_first
from actorjobs._brokers.rabbitmq.declaration import Declarer, Difference, count_messages, describe_resource
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._brokers.rabbitmq.url import BrokerUrl, parse_broker_url

__all__ = [
    "BrokerUrl",
    "Declarer",
    "Difference",
    "JobPublisher",
    "Topology",
    "connect_first",
    "count_messages",
    "describe_resource",
    "parse_broker_url",
]
