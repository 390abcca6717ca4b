"""Hold this worker's lease and observe the others, by the rules in `_model.lease`."""
