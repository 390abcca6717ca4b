"""Tests for dispatching, claiming, performing and settling runs."""
