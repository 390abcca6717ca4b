"""The pytest fixtures `recorded_jobs` and `job_harness`.

pytest loads this module in every session, so it imports the rest only when a test uses a fixture.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from actorjobs.testing import RecordingDispatcher
    from actorjobs.testing.harness import JobHarness


@pytest.fixture
def recorded_jobs() -> Iterator[RecordingDispatcher]:
    """Records what the test dispatches and performs nothing, even if a runtime is open."""
    from actorjobs._jobs.dispatch.routing import dispatching_everywhere_through
    from actorjobs.testing import RecordingDispatcher

    recorded = RecordingDispatcher()
    # a context variable that is set in a fixture is not always visible in the test
    with dispatching_everywhere_through(recorded):
        yield recorded


@pytest.fixture
def job_harness(tmp_path: Path) -> Callable[..., JobHarness]:
    """Creates a runtime on a virtual clock: `async with job_harness(send_welcome, queues={"emails": 5}) as jobs:`."""
    from actorjobs.testing.harness import JobHarness

    def make(*jobs: Any, **options: Any) -> JobHarness:
        return JobHarness(*jobs, **{"store": f"sqlite:///{tmp_path}/jobs.db", **options})

    return make
