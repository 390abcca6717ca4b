"""Publish a job with pika, from a service that does not have actorjobs installed.

Start the worker from producer.py, then run:
    python examples/publish_pika.py ada@example.org
"""

import json
import os
import secrets
import sys

import pika
from pika.exceptions import UnroutableError

URL = os.environ.get("ACTORJOBS_BROKER_URL", "amqp://guest:guest@localhost/")
NAMESPACE = os.environ.get("ACTORJOBS_NAMESPACE", "default")
QUEUE = f"aj.v2:{NAMESPACE}:q.mail"  # The worker declares it.


def main(email: str = "ada@example.org") -> None:
    # In a traced service, let OpenTelemetry inject the current context into the headers instead.
    trace_id = secrets.token_hex(16)
    properties = pika.BasicProperties(
        type="mail:welcome",  # The job name.
        message_id=f"welcome-{email}",  # Publishing the same ID again creates no second run.
        content_type="application/json",
        delivery_mode=pika.DeliveryMode.Persistent,
        headers={"tenant": "acme", "traceparent": f"00-{trace_id}-{secrets.token_hex(8)}-01"},
    )
    with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()  # Make basic_publish wait until RabbitMQ has stored the message.
        try:
            channel.basic_publish("", QUEUE, json.dumps({"email": email}), properties, mandatory=True)
        except UnroutableError:
            sys.exit(f"Queue {QUEUE} does not exist. Start a worker first.")
    print(f"published in trace {trace_id}")


if __name__ == "__main__":
    main(*sys.argv[1:])
