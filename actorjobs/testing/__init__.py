"""Test doubles for application tests.

The pytest fixtures `recorded_jobs` and `job_harness` are in `actorjobs.testing.plugin`.
"""

from actorjobs.testing._context import FakeContext, FakeFields, fake_context
from actorjobs.testing._dispatchers import Dispatched, InlineDispatcher, OnError, RecordingDispatcher

__all__ = [
    "Dispatched",
    "FakeContext",
    "FakeFields",
    "InlineDispatcher",
    "OnError",
    "RecordingDispatcher",
    "fake_context",
]
