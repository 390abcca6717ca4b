"""Attach job options to Django tasks."""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import PackageNotFoundError, version
from inspect import isfunction, signature
from typing import Any, Final, TypeVar

import django
from typing_extensions import Unpack

from actorjobs._jobs.definition import prefix_errors
from actorjobs._jobs.options.limits import check_tenant_selector, field_names
from actorjobs._jobs.options.spec import JOB_CHECKS, JobOptions, check_options
from actorjobs.errors import InvalidOption
from actorjobs.integrations.django._tasks.arguments import check_names

F = TypeVar("F", bound=Callable[..., Any])

OPTIONS: Final = "actorjobs"
"""The function attribute that holds the job options."""


def _has_backport() -> bool:
    try:
        return tuple(map(int, version("django-tasks").split(".")[:2])) >= (0, 12)
    except PackageNotFoundError:
        return False


HAS_TASKS: Final = django.VERSION >= (6, 0) or _has_backport()
"""Whether `django.tasks` is available, or a version of its backport with the same API."""


def job_options(**options: Unpack[JobOptions]) -> Callable[[F], F]:
    """Attach job options to a Django task, regardless of its backend.

    Args:
        **options: The options of `@job`, except `queue` and `priority`, which belong on
            `@task`. The names in `plaintext_fields`, and in the `by` argument of
            `unique` and `limits`, refer to the task's parameters.

    Returns:
        A decorator to apply directly to the function, below `@task`.

    Raises:
        InvalidOption: The decorator is misplaced or an option is invalid. This is
            raised when the decorator is applied.

    Example:
        ```python
        @task
        @job_options(retry=aj.Retry(attempts=5), timeout=30)
        def send_receipt(order_id): ...
        ```
    """

    def decorate(function: F) -> F:
        target: object = function
        if not isfunction(target):
            raise InvalidOption("@job_options must be placed below @task, directly above the function.")
        with prefix_errors(f"{target.__module__}.{target.__qualname__}"):
            _check(function, options)
        setattr(function, OPTIONS, options)
        return function

    return decorate


def _check(function: Callable[..., Any], options: JobOptions) -> None:
    checked = check_options(options, checks=JOB_CHECKS)
    for option, django_option in (("queue", "queue_name"), ("priority", "priority")):
        if option in checked:
            raise InvalidOption(f"@job_options does not accept {option}=. Use @task({django_option}=...) instead.")
    if unique := checked.get("unique"):
        check_names(function, "unique", unique.by or ())
    if paths := checked.get("plaintext_fields"):
        check_names(function, "plaintext_fields", [path.partition(".")[0] for path in paths])
    check_tenant_selector(checked.get("limits", ()), signature(function).parameters)
    for limit in checked.get("limits", ()):
        names = field_names(limit.by)
        if "tenant" in names and len(names) > 1:
            raise InvalidOption(
                "A task's limits can be keyed by 'tenant' or by parameters, but not both. Use a job instead."
            )
        check_names(function, "limits", limit.fields - {"tenant"})
