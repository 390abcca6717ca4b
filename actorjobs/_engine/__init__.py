"""The life of a run in one process: dispatch, claim, perform, settle."""
