"""Run the workers of the current scenario until this process is terminated."""

from __future__ import annotations

import os
import subprocess
import sys

from benchmarks.scale.claims_scenario import Scenario

if __name__ == "__main__":
    command = [sys.executable, "-m", "benchmarks.harness.child", "work", sys.argv[1]]
    workers = [subprocess.Popen(command) for _ in range(Scenario.current().workers)]
    os.wait()
    for worker in workers:
        worker.kill()
