"""Dispatchers for the tests of applications. The pytest fixtures are in `actorjobs.testing.plugin`."""

from actorjobs.testing._dispatchers import Dispatched, InlineDispatcher, RecordingDispatcher

__all__ = ["Dispatched", "InlineDispatcher", "RecordingDispatcher"]
