from __future__ import annotations

import gc
import inspect
import sys
import threading

import pytest

from actorjobs._compat.frames import inspect_threads


def test_collection_is_paused_only_on_python_3_11() -> None:
    with inspect_threads() as frames:
        assert frames[threading.get_ident()] is inspect.currentframe()
        assert gc.isenabled() == (sys.version_info >= (3, 12))
    assert gc.isenabled()


def test_collection_resumes_after_an_error() -> None:
    with pytest.raises(KeyError), inspect_threads():
        raise KeyError
    assert gc.isenabled()


def test_disabled_collection_stays_disabled() -> None:
    gc.disable()
    try:
        with inspect_threads():
            pass
        assert not gc.isenabled()
    finally:
        gc.enable()
