#!/usr/bin/env bash
# opentelemetry-exporter-prometheus 0.67b1: flushing a meter provider duplicates every series in the next scrape.
#
# A flush should have no effect on a pull-based reader. However, the reader queues the flushed collection, and the next
# scrape serves it along with the current collection. The outdated value comes first.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install -q --disable-pip-version-check \
  opentelemetry-sdk==1.46.2 opentelemetry-exporter-prometheus==0.67b1 prometheus-client==0.27.0

"$directory/venv/bin/python" - <<'PY'
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import generate_latest


def scrape():
    return [float(line.split()[-1]) for line in generate_latest().splitlines() if line.startswith(b"orders_total")]


provider = MeterProvider([PrometheusMetricReader()])
orders = provider.get_meter("shop").create_counter("orders")
orders.add(1)
provider.force_flush()
orders.add(1)
first = scrape()
second = scrape()
print(f"samples of one series: {first} after a flush, then {second}")
assert (first, second) == ([1, 1, 2], [2])
PY
