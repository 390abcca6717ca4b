"""Options of actorjobs for tasks of Django's."""

from __future__ import annotations

from collections.abc import Callable
from inspect import isfunction
from typing import Any, Final, TypeVar

from typing_extensions import Unpack

from actorjobs._jobs import JobOptions
from actorjobs._jobs.definition import prefix_errors
from actorjobs._jobs.options.spec import JOB_CHECKS, check_options
from actorjobs.errors import InvalidOption
from actorjobs.integrations.django._arguments import check_names

F = TypeVar("F", bound=Callable[..., Any])

MODULES = ("jobs", "tasks")
"""Where applications have their jobs."""

OPTIONS: Final = "actorjobs"
"""The attribute of a function with its options."""


def job_options(**options: Unpack[JobOptions]) -> Callable[[F], F]:
    """Options of actorjobs for a task, whatever backend it has:

        @task
        @job_options(retry=aj.Retry(attempts=5), timeout=30)
        def send_receipt(order_id): ...

    `plaintext_fields=`, and `by=` of `unique` and `limits`, name parameters of the task. `InvalidOption` if it is not directly
    above the function, and for options that cannot work.
    """

    def keep(function: F) -> F:
        given: object = function
        if not isfunction(given):
            raise InvalidOption("write @job_options below @task, directly above the function")
        with prefix_errors(f"{given.__module__}.{given.__qualname__}"):
            _check(function, options)
        setattr(function, OPTIONS, options)
        return function

    return keep


def _check(function: Callable[..., Any], options: JobOptions) -> None:
    checked = check_options(options, checks=JOB_CHECKS)
    for ours, djangos in (("queue", "queue_name"), ("priority", "priority")):
        if ours in checked:
            raise InvalidOption(f"Django has its own option for {ours}=: write @task({djangos}=...)")
    if unique := checked.get("unique"):
        check_names(function, "unique", unique.by or ())
    if readable := checked.get("plaintext_fields"):
        check_names(function, "plaintext_fields", [path.partition(".")[0] for path in readable])
    for limit in checked.get("limits", ()):
        if "tenant" in limit.fields and len(limit.fields) > 1:
            raise InvalidOption("limits: a task counts by 'tenant' or by parameters, not both at once: use a job")
        if limit.by is not None and "tenant" not in limit.fields:
            check_names(function, "limits", limit.fields)
