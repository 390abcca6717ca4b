"""The conformance tests for optional features."""
