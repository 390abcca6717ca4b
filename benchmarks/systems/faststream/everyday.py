"""The `production` and `published` workloads in FastStream, which stores no runs, results or logs."""

from __future__ import annotations

import logging
from importlib import import_module
from typing import Any

from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

from benchmarks.everyday import application, orders
from benchmarks.everyday.application import SETTINGS
from benchmarks.everyday.orders import TENANT, Order, build_order
from benchmarks.systems.faststream import create_broker, run_worker

faststream: Any = import_module("faststream")
rabbit: Any = import_module("faststream.rabbit")
logger = logging.getLogger(__name__)
queue: Any = rabbit.RabbitQueue(SETTINGS.prefix, queue_type=rabbit.QueueType.QUORUM, durable=True)


def _create_telemetry() -> Any:
    tracer_provider = TracerProvider()
    tracer_provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    meter_provider = MeterProvider([PeriodicExportingMetricReader(OTLPMetricExporter())])
    return import_module("faststream.rabbit.opentelemetry").RabbitTelemetryMiddleware(
        tracer_provider=tracer_provider, meter_provider=meter_provider
    )


def _create_broker() -> Any:
    middlewares = [_create_telemetry()] if SETTINGS.collector else []
    return create_broker(SETTINGS.broker, middlewares=middlewares)


async def perform(order: Order, tenant: str = faststream.Header()) -> Order:
    return orders.perform(order, tenant, logger.info)


async def prepare() -> None:
    async with _create_broker() as broker:
        await broker.declare_queue(queue)


async def work() -> None:
    logging.basicConfig(level=logging.INFO)
    broker = _create_broker()
    handler = perform if SETTINGS.collector else orders.receive
    broker.subscriber(queue, channel=rabbit.Channel(prefetch_count=SETTINGS.concurrency))(handler)
    await run_worker(broker)


async def burst() -> None:
    async def request(number: int | None) -> None:
        await broker.publish(build_order(number), queue=queue, persist=True, headers={"tenant": TENANT})

    async with _create_broker() as broker:
        await application.serve_async(request, in_flight=SETTINGS.concurrency)


async def publish() -> None:
    await orders.publish(queue.name)
