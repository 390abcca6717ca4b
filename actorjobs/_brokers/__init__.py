"""Notifiers that wake workers when a queue has work.

The store is the system of record, and claiming a run from the store is the only way to
start it. A notification merely prompts a pool to claim. It may therefore be lost,
duplicated, early, or late without a run being lost or performed twice.

The engine calls `Notifier.notify` after it has committed a new run or a retry, and a
pool with free slots blocks in `Notifier.wait`.

Modules:
    notifier: `Notifier`, which needs only the database. Start reading here.
    rabbitmq: The subclass that adds RabbitMQ. The package's docstring explains when a
        message is acknowledged and how a retry returns.
    job_message: The wire format of a job that is published to the broker. In
        `_runtime/external/`, `producer.py` publishes these messages, and `recorder.py`
        converts them to envelopes and dispatches them through the usual pipeline.
    depth, backlog: The estimate of the published jobs that have no run yet, for the
        dashboard, the CLI, and the metrics.
"""
