"""Ignore SIGINT while the process shuts down."""

from __future__ import annotations

import signal
import sys


def ignore_interrupts() -> None:
    """Ignore SIGINT for the rest of the process's life."""
    # Python reports a signal that races with this call through the unraisable hook.
    sys.unraisablehook = lambda _: None
    signal.signal(signal.SIGINT, signal.SIG_IGN)
