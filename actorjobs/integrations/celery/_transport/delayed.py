"""Celery's quorum queues, and the exchanges and queues in which their delayed messages wait."""

from __future__ import annotations

from celery import Celery


def has_quorum_queues(app: Celery) -> bool:
    """Whether this application has quorum queues. Connects to nothing."""
    try:
        from celery.utils.quorum_queues import detect_quorum_queues
    except ModuleNotFoundError:  # Celery 5.4 does not know them
        return False
    return detect_quorum_queues(app, app.connection_for_write().transport.driver_type)[0]


def declare_delayed_delivery(app: Celery) -> None:
    """Declare them and the queues of this Celery application, and connect both, as a Celery worker does at its start.
    Nothing happens if it has no quorum queues.

    Producers declare only the queue that they publish to. On a RabbitMQ that has never seen a Celery worker, their
    delayed messages would be lost. It blocks: call it in a thread.
    """
    if not has_quorum_queues(app):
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
