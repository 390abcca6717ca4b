"""The internals of Django and asgiref."""

from __future__ import annotations

from collections.abc import AsyncIterator
from concurrent.futures import Executor
from contextvars import copy_context
from typing import Any

from asgiref import sync
from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext

from actorjobs._compat.changes import fallback, warn_incompatible


def is_test_case_block(atomic: Any) -> bool:
    """Return `True` if a `TestCase` has opened an `atomic()` block, which looks like any other."""
    return bool(atomic._from_testcase)


def set_return_value(result: object, value: object) -> None:
    """Set a `TaskResult`'s value as Django's backends do, because the constructor cannot."""
    object.__setattr__(result, "_return_value", value)  # The class has slots, so an unknown name fails.


def get_async_body(response: Any) -> AsyncIterator[object]:
    """Return a streaming response's own iterator, which `streaming_content` wraps."""
    body: AsyncIterator[object] = response._iterator
    return body


def streams_os_file(response: Any) -> bool:
    """Return `True` for a `FileResponse` whose file descriptor a server can send directly."""
    try:
        response.file_to_stream.fileno()
    except (AttributeError, OSError, ValueError):
        return False
    return True


def pop_executor(context: ThreadSensitiveContext) -> Executor | None:
    """Take over a context's thread, if it has one. `sync_to_async` would start one."""
    return SyncToAsync.context_to_thread_executor.pop(context, None)


@fallback(None, "asgiref", "the active language and time zone may not reach `def` handlers and steps")
def adopt_locals() -> None:
    """Make the `Local` values in a copied context visible in this thread.

    The only public way is `sync_to_async`, which would have to start the thread itself.
    """
    sync._restore_context(copy_context())  # pyright: ignore[reportPrivateUsage]


def is_in_thread_sensitive_context() -> bool:
    """Return `True` in a `ThreadSensitiveContext`, for which asgiref has no public check."""
    return SyncToAsync.thread_sensitive_context.get(None) is not None


def has_sync_caller() -> bool:
    """Return `True` under `async_to_sync`.

    A `sync_to_async` call would tell too, but at the cost of a thread per run.
    """
    return getattr(AsyncToSync.executors, "current", None) is not None


def check_sync_caller() -> None:
    """Warn if `has_sync_caller` no longer works. Call this under `async_to_sync`."""
    if not has_sync_caller():
        warn_incompatible("asgiref", "a dispatch under `async_to_sync` may not join the caller's transaction")
