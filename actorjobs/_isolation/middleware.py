"""Copy the runtime's middleware to child processes.

Pickles travel only from a worker to its own children, and never contain a run's data.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

from actorjobs._isolation.import_names import locate_main_script
from actorjobs._jobs.middleware import Hooks
from actorjobs.errors import InvalidOption


class _Pickler(pickle.Pickler):
    """A pickler that locates the main script if any object is defined there."""

    main: dict[str, str] | None = None

    def reducer_override(self, obj: object) -> Any:
        if getattr(obj, "__module__", None) in ("__main__", "__mp_main__"):
            self.main = locate_main_script()
        return NotImplemented


def dump_middleware(hooks: Hooks) -> tuple[str, dict[str, str] | None]:
    """Return the pickled middleware, and the main script if a child needs that to load it.

    Raises:
        InvalidOption: A middleware cannot be pickled.
    """
    buffer = io.BytesIO()
    pickler = _Pickler(buffer)
    for option, middleware in (("middleware", hooks.middleware), ("dispatch_middleware", hooks.dispatch_middleware)):
        try:
            pickler.dump(middleware)
        except Exception as error:  # An object's own pickling methods may raise anything.
            raise InvalidOption(
                f"Expected {option}= to be picklable, because it runs in the child process of an isolated job, "
                f"got an error ({error}). Use module-level functions, or picklable instances of module-level classes."
            ) from error
    return buffer.getvalue().hex(), pickler.main


def load_middleware(pickled: str) -> Hooks:
    """Return the middleware of both kinds. An object that they share stays shared."""
    unpickler = pickle.Unpickler(io.BytesIO(bytes.fromhex(pickled)))
    return Hooks(middleware=unpickler.load(), dispatch_middleware=unpickler.load())
