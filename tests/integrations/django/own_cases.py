"""Django's task backend tests, run against the actorjobs backend.

They ship with Django's source distribution, which `test_django.py` downloads.

`ImmediateBackend` runs a task during `enqueue`, so its replacement waits for a worker.
The two transaction tests hardcode Django's backends. Their equivalents are in
`task_cases.py`.
"""

from __future__ import annotations

import time
from typing import Any

from anyio.from_thread import start_blocking_portal
from django.tasks import TaskResult
from django.test import override_settings
from tasks import test_dummy_backend, test_immediate_backend, test_tasks

from actorjobs.integrations.django.backend import TaskBackend
from actorjobs.integrations.django.runtime import runtime
from tests.support.waiting import TIMEOUT_SECONDS

HERE = __name__


class Listing(TaskBackend):
    """A backend with the two `DummyBackend` members that only Django's tests use."""

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self.enqueued: list[str] = []

    def enqueue(self, *args: Any, **kwargs: Any) -> TaskResult:
        result = super().enqueue(*args, **kwargs)
        self.enqueued.append(result.id)
        return result

    @property
    def results(self) -> list[TaskResult]:
        return [self.get_result(run_id) for run_id in self.enqueued]

    def clear(self) -> None:
        for run_id in self.enqueued:
            with start_blocking_portal() as portal:
                portal.call(delete, run_id)
        self.enqueued.clear()


async def delete(run_id: str) -> None:
    async with runtime.client():
        await runtime.runs.cancel(run_id)
        await runtime.runs.delete(run_id)


class Waiting(TaskBackend):
    """A backend whose `enqueue` returns once a worker has finished the task."""

    def enqueue(self, *args: Any, **kwargs: Any) -> TaskResult:
        result = super().enqueue(*args, **kwargs)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not result.is_finished:
            assert time.monotonic() < deadline, result
            time.sleep(0.01)
            result.refresh()
        return result


test_dummy_backend.DummyBackend = test_tasks.DummyBackend = Listing  # Django's tests assert on this type.
test_immediate_backend.ImmediateBackend = Waiting


@override_settings(TASKS={"default": {"BACKEND": f"{HERE}.Listing", "QUEUES": []}})
class Enqueuing(test_dummy_backend.DummyBackendTestCase):
    databases = ("default",)

    # These tests modify a result in DummyBackend's memory. `Waiting` covers real refreshes.
    test_refresh_result = test_refresh_result_async = None


@override_settings(
    TASKS={
        "default": {"BACKEND": f"{HERE}.Listing", "QUEUES": ["default", "queue_1"]},
        "immediate": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend", "QUEUES": []},
        "missing": {"BACKEND": "does.not.exist"},
    }
)
class Tasks(test_tasks.TaskTestCase):
    databases = ("default",)


@override_settings(TASKS={"default": {"BACKEND": f"{HERE}.Waiting", "QUEUES": []}})
class Performing(test_immediate_backend.ImmediateBackendTestCase):
    databases = ("default",)

    # These tests assert limitations that only ImmediateBackend has.
    test_cannot_get_result = test_cannot_refresh_result = test_cannot_pass_run_after = None
    # KeyboardInterrupt in a handler fails the attempt and never reaches the enqueuing process.
    test_throws_keyboard_interrupt = None

    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        portal = cls.enterClassContext(start_blocking_portal())
        cls.enterClassContext(portal.wrap_async_context_manager(runtime))
