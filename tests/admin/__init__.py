"""Tests for the management API."""
