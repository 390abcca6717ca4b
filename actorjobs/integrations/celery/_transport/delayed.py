"""Support delayed messages on Celery's quorum queues."""

from __future__ import annotations

from celery import Celery


def declare_delayed_delivery(app: Celery) -> None:
    """Declare and bind the delayed delivery exchanges and queues, as Celery does.

    This does nothing without quorum queues. It blocks, so call it in a thread.

    In Celery 5.7, producers declare only the queue that they publish to, so their delayed
    messages would be lost on a RabbitMQ server where no worker has ever started.
    """
    try:
        from celery.utils.quorum_queues import detect_quorum_queues
    except ModuleNotFoundError:  # Celery 5.4 does not support quorum queues.
        return
    if not detect_quorum_queues(app, app.connection_for_write().transport.driver_type)[0]:
        return
    from kombu.transport.native_delayed_delivery import (
        bind_queue_to_native_delayed_delivery_exchange,
        declare_native_delayed_delivery_exchanges_and_queues,
    )

    with app.connection_for_write() as connection:
        declare_native_delayed_delivery_exchanges_and_queues(
            connection, app.conf.broker_native_delayed_delivery_queue_type
        )
        for queue in app.amqp.queues.values():
            queue.bind(connection.default_channel).declare()
            bind_queue_to_native_delayed_delivery_exchange(connection, queue)
