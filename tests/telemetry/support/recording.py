"""Record the series of real processes, and stretch them in time for promtool."""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, nullcontext
from dataclasses import dataclass, field
from typing import Any, cast

from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider

import actorjobs as aj
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import polling

Series = tuple[str, frozenset[tuple[str, str]]]
"""A name and its labels."""
Scrape = dict[Series, float]

AGE = "actorjobs_queue_oldest_age_seconds"
LAG_SAMPLES = "actorjobs_worker_loop_lag_seconds_count"


@dataclass
class Process:
    """A runtime with its own exporter, and its own proxies to both servers."""

    runtime: aj.Runtime
    reader: PrometheusMetricReader
    labels: dict[str, str]
    database: Proxy
    broker: Proxy

    def scrape(self) -> Scrape:
        if not self.runtime.is_open:
            return {}
        return {
            (sample.name, _drop_empty(sample.labels | self.labels)): sample.value
            for family in cast("Any", self.reader)._collector.collect()
            for sample in family.samples
            if sample.name.startswith(("actorjobs_", "messaging_client_sent_"))
            # The event loop's lag depends on the machine.
            and ("loop_lag" not in sample.name or sample.name == LAG_SAMPLES)
        }


@dataclass
class Recording:
    """The processes of one namespace, and one scrape of them for each simulated minute."""

    stack: AsyncExitStack
    store_url: str
    broker_url: str
    options: dict[str, Any]
    processes: list[Process] = field(default_factory=list[Process])
    minutes: list[Scrape] = field(default_factory=list[Scrape])
    gate: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(0))
    """The application context. Each release lets one handler finish."""
    blocked: set[str] = field(default_factory=set[str])
    """The instances whose event loops take no more samples. All processes share the test's loop."""
    is_backlog_growing: bool = False
    """Whether the ready runs of a scrape are dispatched again every minute."""
    _previous: Scrape = field(default_factory=Scrape)

    async def start(self, *, job: str = "production", client: bool = False, **options: Any) -> Process:
        database = await self.stack.enter_async_context(Proxy(self.store_url))
        broker = await self.stack.enter_async_context(Proxy(self.broker_url))
        reader = PrometheusMetricReader()
        provider = MeterProvider(metric_readers=[reader])
        self.stack.callback(provider.shutdown)
        options = {**self.options, "context": lambda: nullcontext(self.gate), **options}
        runtime = aj.Runtime(store=database.url, broker=broker.url, meter_provider=provider, **options)
        await self.stack.enter_async_context(runtime.client() if client else runtime)
        self.stack.callback(database.heal)
        self.stack.callback(broker.heal)
        process = Process(runtime, reader, {"job": job, "instance": str(len(self.processes))}, database, broker)
        self.processes.append(process)
        return process

    async def capture(self, minutes: int, state: dict[str, int]) -> None:
        """Wait for a state, and make it last for `minutes`.

        `state` has the expected number of positive series for each selector, which is a
        metric name followed by label values.
        """
        counts: dict[str, int] = {}
        try:
            async for _ in polling():
                started_at = time.monotonic()
                scrape = {series: value for process in self.processes for series, value in process.scrape().items()}
                counts = {selector: _count_positive(scrape, *shlex.split(selector)) for selector in state}
                if counts == state:
                    self.stretch(scrape, minutes)
                    return
                # A scrape blocks the loop that the runtimes share, and would starve them on a busy machine.
                await asyncio.sleep(3 * (time.monotonic() - started_at))
        except AssertionError as error:
            error.add_note(f"Expected {state}, got {counts}.")
            raise

    def stretch(self, scrape: Scrape, minutes: int) -> None:
        """Repeat a scrape. Each minute, waiting runs age and counters repeat their last increase."""
        for minute in range(1, minutes + 1):
            last = self.minutes[-1] if self.minutes else {}
            values = dict(scrape)
            for series, value in scrape.items():
                if series[0] == AGE and value:
                    values[series] = 60 * minute
                elif self.is_backlog_growing and ("actorjobs_queue_state", "ready") in series[1]:
                    values[series] = value * minute
                elif series[0] == LAG_SAMPLES:
                    is_blocked = dict(series[1])["instance"] in self.blocked
                    values[series] = last.get(series, 0) + (0 if is_blocked else 60)
                elif series[0].endswith(("_total", "_bucket", "_count", "_sum")):
                    values[series] = last.get(series, 0) + value - self._previous.get(series, 0)
            self.minutes.append(values)
        self._previous = scrape

    def input_series(self, *, otlp: bool) -> Iterator[dict[str, str]]:
        """Yield the series for promtool, next to a staging environment that stays healthy.

        Over OTLP, a series that ends is not marked as stale, and a process has another label.
        """
        missing = "_" if otlp else "stale"
        for series in {series for scrape in self.minutes for series in scrape}:
            name, labels = series[0], dict(series[1])
            if otlp:
                labels["service_instance_id"] = labels.pop("instance")
            values = [f"{scrape[series]:f}" if series in scrape else missing for scrape in self.minutes]
            yield {"series": name + format_labels(labels), "values": " ".join(values)}
            if series in self.minutes[0]:
                labels["job"] = "staging"
                step = 60 if name == LAG_SAMPLES else 0
                yield {"series": name + format_labels(labels), "values": f"{values[0]}+{step}x{len(values)}"}


def format_labels(labels: dict[str, str]) -> str:
    return "{" + ",".join(f'{name}="{value}"' for name, value in labels.items() if value) + "}"


def _drop_empty(labels: dict[str, str]) -> frozenset[tuple[str, str]]:
    """Return a series's identity. The exporter adds an empty label once another series of the metric has it."""
    return frozenset((name, value) for name, value in labels.items() if value)


def _count_positive(scrape: Scrape, metric: str, *label_values: str) -> int:
    matching = (labels for (name, labels), value in scrape.items() if name == metric and value > 0)
    return sum(set(label_values) <= set(dict(labels).values()) for labels in matching)
