"""Where a process spends its CPU time: samples of its main thread's stack, by the stage of a run that it was at.

A process that was given a file in BENCHMARK_SAMPLES takes a sample each few milliseconds of CPU time (the kernel's tick
decides how many), and writes at its end how many fell on each stage. The innermost frame that belongs to a stage
decides; where the driver of a database is at work in the loop, whose batcher has asked it.
"""

from __future__ import annotations

import asyncio
import atexit
import json
import os
import signal
import time
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from types import FrameType

VARIABLE = "BENCHMARK_SAMPLES"
INTERVAL_SECONDS = 0.001

DISPATCH, INSERT, PUBLISH, CONSUME, CLAIM, PERFORM, SETTLE, LOOP = STAGES = (
    "dispatch",
    "insert",
    "publish",
    "consume",
    "claim",
    "perform",
    "settle",
    "loop",
)
"""The last one is the event loop itself, and what belongs to no stage."""

_FRAMES: tuple[tuple[str, frozenset[str], str], ...] = tuple(
    (path, frozenset(names.split()), stage)
    for path, names, stage in (
        ("actorjobs/_brokers/rabbitmq/notifications.py", "put work _publish _unblocked", PUBLISH),
        ("actorjobs/_brokers/rabbitmq/", "", CONSUME),
        ("actorjobs/_brokers/notifier.py", "notify", PUBLISH),
        ("actorjobs/_brokers/notifier.py", "", CONSUME),
        ("actorjobs/_store/", "insert insert_all _accept_plain _accept_all admit rows_of add_runs", INSERT),
        ("actorjobs/_store/", "claim_due row_to_claim", CLAIM),
        ("actorjobs/_store/", "settle _settle_row", SETTLE),
        ("actorjobs/_engine/group_commit.py", "_settle _without_content", SETTLE),
        ("actorjobs/_engine/group_commit.py", "_claim", CLAIM),
        ("actorjobs/_engine/group_commit.py", "accept _accept _accept_keyed", INSERT),
        ("actorjobs/_engine/fetcher.py", "", CLAIM),
        ("actorjobs/_engine/pool.py", "_settle _settled", SETTLE),
        ("actorjobs/_engine/pool.py", "", PERFORM),
        ("actorjobs/_engine/executor.py", "", PERFORM),
        ("actorjobs/_engine/attempt.py", "", PERFORM),
        ("actorjobs/_engine/invoke.py", "", PERFORM),
        ("actorjobs/_worker/context.py", "", PERFORM),
        ("actorjobs/_engine/events.py", "", SETTLE),
        ("actorjobs/_engine/dispatch.py", "", DISPATCH),
        ("actorjobs/_jobs/envelope_validation.py", "", DISPATCH),
        ("actorjobs/_runtime/", "", DISPATCH),
        ("actorjobs/_jobs/dispatch/request.py", "", DISPATCH),
        ("actorjobs/_jobs/declare/function.py", "", DISPATCH),
    )
)
_TASKS = {
    "dispatches": INSERT,
    "keyed dispatches": INSERT,
    "claims": CLAIM,
    "settlements": SETTLE,
}


@dataclass(frozen=True, slots=True)
class Samples:
    """How many samples fell on each stage, and the CPU seconds that all of them stand for."""

    stages: dict[str, int]
    functions: dict[str, int]
    cpu: float

    @classmethod
    def read(cls, file: Path) -> Samples:
        return cls(**json.loads(file.read_text(encoding="utf-8")))

    def microseconds(self, runs: int) -> dict[str, float]:
        """By stage, CPU microseconds a run."""
        each = self.cpu / max(1, sum(self.stages.values())) / runs * 1e6
        return {stage: count * each for stage, count in self.stages.items()}


class Sampler:
    """Samples this process from the first `start` on, until it ends or `stop`."""

    def __init__(self) -> None:
        self._file = os.environ.get(VARIABLE)
        self._stages = Counter[str]()
        self._functions = Counter[str]()
        self._began: float | None = None

    @property
    def is_wanted(self) -> bool:
        return self._file is not None

    def start(self) -> None:
        if self._file is None or self._began is not None:
            return
        self._began = time.process_time()
        signal.signal(signal.SIGPROF, self._take)
        signal.setitimer(signal.ITIMER_PROF, INTERVAL_SECONDS, INTERVAL_SECONDS)
        atexit.register(self.stop)

    def stop(self) -> None:
        """Write what was found."""
        if self._file is None or self._began is None:
            return
        signal.setitimer(signal.ITIMER_PROF, 0.0)
        functions = dict(self._functions.most_common(100))
        found = Samples(dict(self._stages), functions, time.process_time() - self._began)
        Path(f"{self._file}.{os.getpid()}").write_text(json.dumps(asdict(found)), encoding="utf-8")
        self._began = None

    def _take(self, _signal: int, frame: FrameType | None) -> None:
        if frame is not None:
            code = frame.f_code
            self._functions[f"{'/'.join(code.co_filename.split('/')[-2:])}:{code.co_name}"] += 1
        self._stages[_stage(frame)] += 1


def _stage(frame: FrameType | None) -> str:
    while frame is not None:
        name, file = frame.f_code.co_name, frame.f_code.co_filename
        if "actorjobs/" in file:
            for path, names, stage in _FRAMES:
                if path in file and (not names or name in names):
                    return stage
        frame = frame.f_back
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return LOOP
    return _TASKS.get("" if task is None else task.get_name(), LOOP)
