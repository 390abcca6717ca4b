"""Tests for `actorjobs worker`."""
