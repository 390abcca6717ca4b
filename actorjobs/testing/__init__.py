"""Test doubles for application tests.

The pytest fixtures `recorded_jobs` and `job_harness` are in `actorjobs.testing.plugin`.
"""

from typing import TYPE_CHECKING

from actorjobs._imports import export_lazily

if TYPE_CHECKING:
    from actorjobs.testing._context import FakeContext, FakeFields, fake_context
    from actorjobs.testing._inline import InlineDispatcher, OnError
    from actorjobs.testing._recording import Dispatched, RecordingDispatcher
else:  # pytest imports this package in every session, to load the plugin.
    __getattr__, __dir__ = export_lazily(
        __name__,
        {
            "_context": "FakeContext FakeFields fake_context",
            "_inline": "InlineDispatcher OnError",
            "_recording": "Dispatched RecordingDispatcher",
        },
    )

__all__ = [
    "Dispatched",
    "FakeContext",
    "FakeFields",
    "InlineDispatcher",
    "OnError",
    "RecordingDispatcher",
    "fake_context",
]
