"""Conformance tests for optional features."""
