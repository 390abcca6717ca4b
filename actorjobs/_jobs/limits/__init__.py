"""Apply the limits that jobs declare to individual runs.

Runs with the same limits wait in the same *partition*. `partitions` selects it,
`partition_key` encodes it, and `costs` weighs a run against a rate limit. The
declarations are in `options/limits.py`, and `_store/limits/` enforces them.
"""
