"""The evidence that lock files give about the workers on this host."""

from __future__ import annotations

import os
import stat
import sys
from dataclasses import replace
from pathlib import Path
from weakref import WeakSet

import pytest

from actorjobs._model.lease import LockState
from actorjobs._worker.liveness import lock_file
from actorjobs._worker.liveness.lock_file import (
    LockFile,
    boot_id,
    find_stale_locks,
    host_name,
    lock_directory,
    new_owner_id,
    new_worker,
    read_lock,
    remove_lock_file,
)


def test_lock_is_held_until_its_process_surrenders_or_exits() -> None:
    lock = LockFile("owner")
    worker = new_worker(lock.path)
    assert (worker.id, worker.pid, read_lock(worker)) == ("owner", os.getpid(), LockState.HELD)
    lock.mark(working=False)
    assert read_lock(worker) is LockState.UNKNOWN
    lock.close()
    assert read_lock(worker) is LockState.RELEASED
    lock.release()
    assert read_lock(worker) is LockState.UNKNOWN


@pytest.mark.parametrize(
    "fields", [{"host": "elsewhere"}, {"boot_id": "earlier"}, {"lock_path": None}, {"lock_path": "corrupt\0"}], ids=repr
)
def test_lock_proves_nothing_about_another_host_or_boot(fields: dict[str, str]) -> None:
    lock = LockFile("owner")
    lock.close()
    assert read_lock(replace(new_worker(lock.path), **fields)) is LockState.UNKNOWN


def test_forked_process_does_not_keep_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_file, "_held_locks", WeakSet())
    lock = LockFile("owner")
    lock_file._close_inherited_locks()  # A child process calls this after the fork.
    assert read_lock(new_worker(lock.path)) is LockState.RELEASED


def test_deleted_lock_file_causes_no_errors() -> None:
    lock = LockFile("owner")
    lock.path.unlink()
    lock.mark(working=False)
    lock.release()
    remove_lock_file(new_worker(lock.path))
    remove_lock_file(new_worker(lock_directory() / "corrupt\0"))
    assert list(lock_directory().iterdir()) == []


def test_stale_locks_are_those_that_no_process_holds() -> None:
    held = LockFile("held")
    for owner in ("stale", "checked"):
        LockFile(owner).close()
    (lock_directory() / "unreadable.lock").mkdir()
    (lock_directory() / "starting.new").touch()
    assert find_stale_locks({"checked"}) == ["stale"]
    held.release()


def test_file_outside_the_lock_directory_is_never_deleted(tmp_path: Path) -> None:
    path = tmp_path / "owner.lock"
    path.touch()
    remove_lock_file(new_worker(path))
    assert path.exists()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no permission bits.")
def test_lock_directory_is_private() -> None:
    LockFile("owner").release()
    assert stat.S_IMODE(lock_directory().stat().st_mode) == 0o700


def test_long_host_name_is_shortened(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "x" * 300)
    assert (host_name(), new_owner_id().partition("-")[0]) == ("x" * 255, "x" * 20)


def test_system_without_a_boot_id_has_an_empty_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("actorjobs._worker.liveness.lock_file.Path", lambda _path: tmp_path / "missing")
    assert boot_id() == ""
