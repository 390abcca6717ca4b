"""Measure the overhead of tracing.

    python -m benchmarks.overhead.tracing [--runs 5000] [--repeat 3] [--wait 0.01]
        [--store URL] [--endpoint http://127.0.0.1:4317]

Four cases alternate: no SDK, an SDK that records spans and discards them, an OTLP
export of every trace, and an OTLP export of one trace in ten. Each trial has its own
process, with the event loop and garbage collector settings of `actorjobs worker`.

Jobs are empty unless `--wait` makes them sleep. The store defaults to a SQLite file.
Without `--endpoint`, a `rotel` collector is started on the same machine.

`dispatch` is the rate of single dispatches with 100 in flight, and `drain` is the rate
of one worker. The summary shows medians and their ratios.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import actorjobs as aj
from actorjobs._cli.worker.process import freeze_gc, run_on_uvloop
from actorjobs.telemetry.setup import configure
from benchmarks.harness.command import non_negative_float, parse, positive_int
from benchmarks.overhead import spans

CONCURRENCY = 100
GRPC_PORT = 14317
KINDS = ("no SDK", "recording", "exporting", "one in ten")


@aj.job("bench:traced")
async def traced(wait: float) -> None:
    if wait:
        await asyncio.sleep(wait)


async def measure(store: str, runs: int, wait: float) -> dict[str, float]:
    """Return the dispatch, drain and end-to-end rates in runs per second."""
    per_task = -(-runs // CONCURRENCY)
    telemetry = configure(service_name="bench")
    freeze_gc()
    async with aj.Runtime(store=store, jobs=[traced]).client():
        started_at = time.perf_counter()
        await asyncio.gather(*(_dispatch(per_task, wait) for _ in range(CONCURRENCY)))
        dispatch = time.perf_counter() - started_at
    started_at = time.perf_counter()
    async with aj.Runtime(store=store, jobs=[traced], queues={"default": 100}) as runtime:
        idle_polls = 0
        while idle_polls < 3:
            await asyncio.sleep(0.02)
            idle_polls = idle_polls + 1 if runtime.is_idle else 0
        drain = time.perf_counter() - started_at
    telemetry.close()
    count = per_task * CONCURRENCY
    return {"dispatch": count / dispatch, "drain": count / drain, "end to end": count / (dispatch + drain)}


async def _dispatch(count: int, wait: float) -> None:
    for _ in range(count):
        await traced.dispatch(wait)


def measure_in_child(kind: str, store: str, args: argparse.Namespace, endpoint: str) -> dict[str, float]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    if kind == "one in ten":
        environment |= {"OTEL_TRACES_SAMPLER": "parentbased_traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.1"}
    if kind in ("exporting", "one in ten"):
        environment |= {"OTEL_TRACES_EXPORTER": "otlp", "OTEL_EXPORTER_OTLP_ENDPOINT": endpoint}
        environment |= {"OTEL_METRICS_EXPORTER": "none"}
    command = [sys.executable, "-m", "benchmarks.overhead.tracing", "--child", kind, "--store", store]
    command += ["--runs", str(args.runs), "--wait", str(args.wait)]
    result = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True)
    results: dict[str, float] = json.loads(result.stdout)
    return results


@contextmanager
def collector() -> Generator[str]:
    """Start a collector that discards spans, and yield its URL."""
    spec = importlib.util.find_spec("rotel")
    if spec is None or spec.origin is None:
        raise SystemExit("No collector found. Pass --endpoint, or run `pip install rotel`.")
    with tempfile.TemporaryDirectory() as directory:
        command = [str(Path(spec.origin).with_name("rotel-agent")), "start", "--exporter", "blackhole"]
        command += ["--pid-file", f"{directory}/pid", "--otlp-grpc-endpoint", f"127.0.0.1:{GRPC_PORT}"]
        command += ["--otlp-http-endpoint", f"127.0.0.1:{GRPC_PORT + 1}"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            time.sleep(1)
            yield f"http://127.0.0.1:{GRPC_PORT}"
            process.terminate()


def main(args: argparse.Namespace) -> None:
    if args.child:
        if args.child == "recording":
            spans.record()
        print(json.dumps(run_on_uvloop(measure(args.store, args.runs, args.wait))))
        return
    results: dict[str, list[dict[str, float]]] = {kind: [] for kind in KINDS}
    with (
        tempfile.TemporaryDirectory() as directory,
        nullcontext(args.endpoint) if args.endpoint else collector() as endpoint,
    ):
        for repeat in range(args.repeat):
            for kind in KINDS:
                store = args.store or f"sqlite:///{directory}/{repeat}-{kind.replace(' ', '-')}.db"
                results[kind].append(measure_in_child(kind, store, args, endpoint))
                summary = "  ".join(f"{metric} {value:7,.0f}/s" for metric, value in results[kind][-1].items())
                print(f"{repeat + 1} {kind:10}: {summary}", flush=True)
    for metric in results[KINDS[0]][0]:
        medians = {kind: statistics.median(trial[metric] for trial in results[kind]) for kind in KINDS}
        summary = "  ".join(
            f"{kind} {value:7,.0f}/s {value / medians[KINDS[0]]:4.0%}" for kind, value in medians.items()
        )
        print(f"{metric:10}: {summary}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=positive_int, default=5000)
    parser.add_argument("--repeat", type=positive_int, default=3)
    parser.add_argument("--wait", type=non_negative_float, default=0.0, help="seconds that a job waits")
    parser.add_argument("--store", help="URL of a dedicated database; the runs are not deleted afterward")
    parser.add_argument("--endpoint", help="URL of an OTLP/gRPC collector")
    parser.add_argument("--child", choices=KINDS, help=argparse.SUPPRESS)
    main(parse(parser))
