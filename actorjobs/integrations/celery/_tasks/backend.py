"""Makes Celery's result backend in one thread, before others use it."""

from __future__ import annotations

import threading
from typing import Any
from weakref import WeakSet

from celery.app.backends import by_url

_lock = threading.Lock()
_made = WeakSet[Any]()


def import_backend(app: Any) -> None:
    """Call this before a store is open. It connects to nothing.

    The database backend imports `sqlalchemy.orm`, and meanwhile the store's statements would fail in other threads: see
    `findings/sqlalchemy_core_fails_while_the_orm_is_imported.sh`."""
    by_url(app.backend_cls or app.conf.result_backend, app.loader)


def prepare_backend(app: Any) -> None:
    """Call this before a thread uses the backend of this application. It may block.

    Each thread makes a backend of its own, and the first one imports modules such as `sqlalchemy.orm`. If two threads
    do so at once, one may fail on a module that is only half there."""
    with _lock:
        if app not in _made:
            app.backend  # noqa: B018
            _made.add(app)
