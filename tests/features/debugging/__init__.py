"""The logs of a run, and pauses in a debugger."""
