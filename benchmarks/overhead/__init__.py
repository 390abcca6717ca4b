"""The overhead that a single feature adds to a run."""
