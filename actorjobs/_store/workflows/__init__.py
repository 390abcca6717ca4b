"""Runs that relate to other runs: dependencies, batches, steps, uniqueness, replays."""
