"""Initialize Celery's result backend without racing other threads."""

from __future__ import annotations

import threading
from typing import Any
from weakref import WeakSet

from celery.app.backends import by_url

_lock = threading.Lock()
_prepared_apps = WeakSet[Any]()


def import_backend(app: Any) -> None:
    """Import the result backend's module, without connecting.

    Call this before opening a store. The database backend imports `sqlalchemy.orm`, and
    store queries in other threads can fail during that import, because SQLAlchemy 2.1
    registers an inspector for all objects before the ORM has finished loading.
    """
    by_url(app.backend_cls or app.conf.result_backend, app.loader)


def prepare_backend(app: Any) -> None:
    """Create the application's first backend instance under a lock.

    Call this before a thread uses the backend. It may block. Each thread creates a
    separate instance, and the first instance imports modules such as `sqlalchemy.orm`.
    A concurrent thread could otherwise see a partially imported module.
    """
    with _lock:
        if app not in _prepared_apps:
            app.backend  # noqa: B018
            _prepared_apps.add(app)
