"""Manage canary directories and report tasks that a killed canary interrupted."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

from actorjobs._model.run import RunFilter, RunState
from actorjobs._store import open_store
from actorjobs._support import platform
from actorjobs._support.clock import SystemClock
from actorjobs.errors import ActorJobsError

PREFIX: Final = "actorjobs-try-"
STORE: Final = "canary.db"
NAMESPACE: Final = "default"
ACKS_LATE: Final = "acks-late"
"""A marker file whose presence means that Celery receives interrupted tasks again."""


@contextmanager
def create_canary_directory() -> Generator[Path]:
    """Yield a locked temporary directory and delete it on exit."""
    with TemporaryDirectory(prefix=PREFIX, ignore_cleanup_errors=True) as directory, _lock_directory(Path(directory)):
        yield Path(directory)


async def find_interrupted_tasks() -> list[str]:
    """Find the tasks that were running when this user's canaries were killed.

    Leftover directories without interrupted tasks are deleted.

    Returns:
        A description of each interrupted task.
    """
    lines: list[str] = []
    # Blocking calls are harmless here, because nothing else is running yet.
    for store in sorted(Path(gettempdir()).glob(f"{PREFIX}*/{STORE}")):  # noqa: ASYNC240
        directory = store.parent
        with suppress(OSError):  # The canary is still running, or has just exited.
            if directory.lstat().st_uid == platform.user_id():
                with _lock_directory(directory):
                    lines += await _describe_interrupted(directory)
    return lines


async def _describe_interrupted(directory: Path) -> list[str]:
    url = f"sqlite:///{directory / STORE}"
    store = await open_store(url, namespace=NAMESPACE, clock=SystemClock())
    try:
        await store.open()
        running = await store.runs.list(RunFilter(state=(RunState.RUNNING,)), limit=1000, cursor=None, seconds=60)
        runs = [run for run in running if run.checkpoint]  # `call_task` checkpoints before the task starts.
    except ActorJobsError as error:
        return [f"Cannot read {directory}, which a killed canary left behind: {error}"]
    finally:
        await store.close()
    if not runs:
        shutil.rmtree(directory, ignore_errors=True)
        return []
    is_repeated = (directory / ACKS_LATE).exists()
    outcome = "Celery's workers will run it again." if is_repeated else "It might not run again."
    return [
        *(
            f"A killed canary interrupted {run.job}[{run.meta['celery']['id']}] (run {run.id}). {outcome}"
            for run in runs
        ),
        f"To see the arguments, run `ACTORJOBS_STORE_URL={shlex.quote(url)} actorjobs runs show RUN`. "
        f"Delete {directory} when you are done.",
    ]


@contextmanager
def _lock_directory(directory: Path) -> Generator[None]:
    file = os.open(directory, os.O_RDONLY)
    try:
        platform.lock_file(file)
        yield
    finally:
        os.close(file)
