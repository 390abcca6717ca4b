"""Helpers shared by several test packages."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The root of the repository."""
