"""The internals of pdb."""

from __future__ import annotations

from types import FrameType


def is_in_debugger(frame: FrameType | None) -> bool:
    """Return `True` if a stack is inside a debugger's prompt, which no public API reports."""
    while frame is not None:
        # Under `python -m pdb`, other frames of pdb remain on the stack while the program runs.
        if frame.f_code.co_name == "interaction" and frame.f_globals.get("__name__") == "pdb":
            return True
        frame = frame.f_back
    return False
