"""The main process of a host, which forks a new worker whenever the last has exited.

Importing the application takes seconds of CPU time, which a thousand faults cannot
afford. The process appends `started PID` and `exited PID` lines to a file.

Usage: python -m benchmarks.faults.soak.preload NUMBER
"""

from __future__ import annotations

import gc
import logging
import os
import random
import socket
import sys
import time
from importlib import import_module
from itertools import count
from pathlib import Path

from actorjobs._cli.worker.forking import import_drivers
from actorjobs._cli.worker.process import WorkerOptions, run_worker
from actorjobs.telemetry.logs import configure_logs
from benchmarks.faults.soak.jobs import PROBE_QUEUE, QUEUES, runtime

HOST_NAME = "soak-{}"
SAME_HOST_RATE = 0.25


def fork_workers(number: int) -> None:
    name = HOST_NAME.format(number)
    if socket.gethostname() != name:  # Never rename the real host.
        sys.exit(f"Expected the host name {name}, got {socket.gethostname()}. Run `python -m benchmarks.faults.soak`.")
    configure_logs(logging.INFO, "text")
    import_drivers(runtime.settings)
    import_module("sqlalchemy.orm")  # Otherwise, each worker's first transaction would import it.
    gc.freeze()
    options = WorkerOptions(queues=dict.fromkeys([*QUEUES, PROBE_QUEUE.format(number)]))
    with Path(f"{name}.pids").open("a", buffering=1, encoding="ascii") as pids:
        for generation in count():
            pid = os.fork()
            if pid == 0:
                sys.exit(run_worker(runtime, options))
            print("started", pid, file=pids)
            os.waitpid(pid, 0)
            print("exited", pid, file=pids)
            # On the same host, a lock file reveals the death. Otherwise, the lease must expire.
            if random.random() >= SAME_HOST_RATE:
                socket.sethostname(f"{name}-{generation}")
            time.sleep(random.uniform(0.2, 1.5))


if __name__ == "__main__":
    fork_workers(int(sys.argv[1]))
