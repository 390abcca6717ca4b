"""Huey, which only the everyday suite measures."""

from __future__ import annotations


def build_worker_command(threads: int | str) -> str:
    return f"huey.bin.huey_consumer {{adapter}}.huey --quiet --workers {threads}"
