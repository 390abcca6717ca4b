"""Access to the frames of other threads."""

from __future__ import annotations

import gc
import sys
import threading
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def inspect_threads() -> Generator[dict[int, FrameType]]:
    """Yield the innermost frame of each thread, by thread ID.

    Read `f_back` and `f_locals` only inside the block. On Python 3.11, it pauses garbage
    collection, which can otherwise crash the interpreter or deadlock it (CPython gh-106883).
    """
    should_pause = sys.version_info < (3, 12) and gc.isenabled()
    frames: dict[int, FrameType] = {}
    try:
        if should_pause:
            gc.disable()
        frames = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
        # This generator's frame has no `f_back` while it is suspended, so start at the caller's.
        frames[threading.get_ident()] = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
        yield frames
    finally:
        frames.clear()  # Break the reference cycle with the caller's frame.
        if should_pause:
            gc.enable()


def format_thread_stack(thread_id: int, limit: int) -> str:
    """Format the innermost `limit` frames of a thread."""
    with inspect_threads() as frames:
        if thread_id not in frames:
            return "(no stack)"
        stack = list(traceback.walk_stack(frames[thread_id]))[:limit]
    # Formatting reads source files, which would prolong the pause of garbage collection.
    return "".join(traceback.StackSummary.extract(reversed(stack)).format())
