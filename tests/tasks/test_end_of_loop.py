"""An application that exits without closing its runtime."""

import subprocess
import sys
from pathlib import Path

import pytest

APP = """
import asyncio, logging
import actorjobs as aj
from actorjobs._worker.liveness import loop_monitor

loop_monitor.WARN_AFTER_SECONDS = 3600  # A busy machine must not add a warning.
logging.basicConfig(level=logging.WARNING, format="%(name)s: %(message)s")

async def main():
    await aj.Runtime(store="sqlite:///runs.db").open()

asyncio.run(main())
"""


@pytest.mark.slow
def test_unclosed_runtime_logs_one_line(tmp_path: Path) -> None:
    # In this process, the heartbeat thread would outlive the test and log warnings during later tests.
    process = subprocess.run([sys.executable, "-c", APP], cwd=tmp_path, capture_output=True, text=True, check=True)
    [line] = [line for line in process.stderr.splitlines() if line.startswith("actorjobs")]
    assert "await runtime.close()" in line
