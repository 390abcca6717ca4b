"""Reach the components of an open runtime. Commands and pages use `get_admin` instead."""

from __future__ import annotations

from actorjobs._runtime.runtime import Runtime
from actorjobs._runtime.session import RuntimeSession
from actorjobs._store.store import Store


def get_session(runtime: Runtime) -> RuntimeSession:
    """Return the internal components of an open runtime."""
    return runtime._session  # pyright: ignore[reportPrivateUsage]


def get_store(runtime: Runtime) -> Store:
    """Return the store of an open runtime, including its repositories."""
    return get_session(runtime).store
