"""What one feature adds to a run."""
