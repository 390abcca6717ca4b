"""Notice that a job has been defined again with other code, as happens when a notebook's cell is edited."""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from types import CodeType

from actorjobs._jobs.dispatch.routing import find_dispatcher
from actorjobs._jobs.dispatch.signature import JobSignature
from actorjobs.errors import AmbiguousRuntime, DuplicateJob, NoRuntime

_seen = defaultdict[tuple[str, str | None], set[int]](set)
"""The digests of the code that this process has defined, by job name and origin."""


def digest_code(members: Iterable[object]) -> int:
    """Return a digest of the functions among `members`."""
    functions = (inspect.unwrap(member) for member in members if inspect.isfunction(member))
    return hash(tuple(_summarize(getattr(function, "__code__", None)) for function in functions))


def record_code(name: str, script: str, digest: int) -> bool:
    """Record the code of a job, and return whether the job has had other code before."""
    digests = _seen[name, _get_origin(script)]
    digests.add(digest)
    return len(digests) > 1


def _get_origin(script: str | None) -> str | None:
    """Return what all versions of a job share. Outside a notebook, another function is a stand-in, as in a test."""
    return "__main__" if script and script.startswith("__main__:") else script


def _summarize(value: object) -> object:
    """Reduce compiled code to its instructions, because an edit above a function changes its line numbers."""
    if not isinstance(value, CodeType):
        return repr(value)  # Unequal numbers can have the same hash.
    return value.co_code, value.co_names, value.co_varnames, tuple(map(_summarize, value.co_consts))


def check_not_outdated(job: JobSignature) -> None:
    """Raise `DuplicateJob` if the worker of the runtime in use would perform other code for a redefined job."""
    with suppress(NoRuntime, AmbiguousRuntime):
        find_performed = getattr(find_dispatcher(job.name), "_find_performed", None)
        performed = None if find_performed is None else find_performed(job.name)
        if performed is None or performed.code == job.code:
            return
        if _get_origin(performed.script) == _get_origin(job.script):
            raise DuplicateJob(
                f"Job {job.name!r} has been redefined, but this runtime's worker still has the earlier code. "
                "Close the runtime, and reopen it as a new Runtime with the new job."
            )
