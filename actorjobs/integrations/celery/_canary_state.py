"""The folder of a trial, with its store. One that a killed trial has left behind tells which tasks were cut off."""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

from actorjobs._model.run import RunFilter, RunState
from actorjobs._store import open_store
from actorjobs._support.clock import SystemClock
from actorjobs.errors import ActorJobsError

PREFIX: Final = "actorjobs-try-"
STORE: Final = "trial.db"
NAMESPACE: Final = "default"
ACKS_LATE: Final = "acks-late"
"""A file with this name says that Celery's workers get the tasks again that were cut off."""


@contextmanager
def create_canary_directory() -> Generator[Path]:
    """A new folder. It is locked while this process lives, and deleted after the block."""
    with TemporaryDirectory(prefix=PREFIX, ignore_cleanup_errors=True) as folder, _locked(Path(folder)):
        yield Path(folder)


async def find_interrupted_tasks() -> list[str]:
    """Lines about the tasks that killed trials of this user had in hand. Folders without such tasks are deleted."""
    lines = list[str]()
    for store in sorted(Path(gettempdir()).glob(f"{PREFIX}*/{STORE}")):  # noqa: ASYNC240  # nothing else runs yet
        folder = store.parent
        with suppress(OSError):  # its trial lives, or has just ended
            if folder.lstat().st_uid == os.getuid():
                with _locked(folder):
                    lines += await _told_of(folder)
    return lines


async def _told_of(folder: Path) -> list[str]:
    url = f"sqlite:///{folder / STORE}"
    store = await open_store(url, namespace=NAMESPACE, clock=SystemClock())
    try:
        await store.open()
        running = await store.runs.list(RunFilter(state=(RunState.RUNNING,)), limit=1000, cursor=None, seconds=60)
        runs = [run for run in running if run.checkpoint]  # `call_task` writes it before the task begins
    except ActorJobsError as error:
        return [f"a killed trial has left {folder}, which cannot be read: {error}"]
    finally:
        await store.close()
    if not runs:
        shutil.rmtree(folder, ignore_errors=True)
        return []
    is_repeated = (folder / ACKS_LATE).exists()
    fate = "Celery's workers perform it again" if is_repeated else "it may not be performed again"
    return [
        *(f"a killed trial has cut off {run.job}[{run.meta['celery']['id']}] (run {run.id}): {fate}" for run in runs),
        f"`ACTORJOBS_STORE_URL={url} actorjobs runs show RUN` shows the arguments. Delete {folder} when you are done",
    ]


@contextmanager
def _locked(folder: Path) -> Generator[None]:
    import fcntl  # not on Windows, where clients import this package

    file = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(file)
