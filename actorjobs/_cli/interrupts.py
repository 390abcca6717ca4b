"""Ignore SIGINT while the process shuts down."""

from __future__ import annotations

import signal
import sys


def ignore_interrupts() -> None:
    """SIGINT does nothing from here on. If one comes at this very moment, Python prints that it was ignored, by this
    hook."""
    sys.unraisablehook = lambda _: None
    signal.signal(signal.SIGINT, signal.SIG_IGN)
