"""Relations between runs: dependencies, batches, steps, uniqueness and replays."""
