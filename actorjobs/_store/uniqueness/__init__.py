"""Unique keys.

- `keys.py` acquires them, and replaces the runs that hold them.
- `deferral.py` postpones a key until the caller's commit.
- `reacquisition.py` gives a run its key again.
- `latest.py` compares the runs of a "keep the latest" key.
"""
