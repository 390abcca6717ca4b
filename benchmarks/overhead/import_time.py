"""Measure the time of `import actorjobs` and list the optional libraries it loads."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
from dataclasses import dataclass

from benchmarks.harness.plan import ROOT, bare_environment

OPTIONAL = (
    *("aio_pika", "aiormq", "asyncpg", "asyncmy", "aiosqlite", "starlette", "jinja2", "uvicorn", "uvloop"),
    *("opentelemetry.sdk", "watchfiles", "rich", "typer", "alembic"),
    *("fastapi", "aiohttp", "prometheus_client", "grpc"),
)
"""Libraries that must not be imported until they are used."""

TIMES = 5
_CODE = """
import json, sys, time
began = time.perf_counter()
import actorjobs
took = time.perf_counter() - began
print(json.dumps([took, [name for name in sys.argv[1:] if name in sys.modules]]))
"""


@dataclass(frozen=True, slots=True)
class Import:
    """The duration of each import in seconds, and the optional libraries loaded."""

    seconds: tuple[float, ...]
    loaded: tuple[str, ...]

    def __str__(self) -> str:
        median = statistics.median(self.seconds)
        fastest = min(self.seconds)
        slowest = max(self.seconds)
        loaded = ", ".join(self.loaded) or "none"
        return f"import actorjobs: {median:.3f} s ({fastest:.3f}–{slowest:.3f}); optional libraries loaded: {loaded}"  # noqa: RUF001


def measure_import(times: int = TIMES) -> Import:
    _import_once()  # Warm the bytecode cache.
    samples = [_import_once() for _ in range(times)]
    return Import(tuple(seconds for seconds, _ in samples), tuple(samples[0][1]))


def _import_once() -> tuple[float, list[str]]:
    command = [sys.executable, "-c", _CODE, *OPTIONAL]
    result = subprocess.run(command, env=bare_environment(), cwd=ROOT, capture_output=True, text=True, check=True)
    seconds, loaded = json.loads(result.stdout)
    return seconds, loaded
