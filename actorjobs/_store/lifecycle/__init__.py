"""State changes that span features.

- `admission.py` inserts runs and resolves duplicates, with the unique keys of
  `uniqueness.py`. `deferral.py` postpones a unique key until the caller's commit.
- `unblocking.py` starts or cancels the runs whose dependencies have finished. See
  `dependencies/__init__.py` for the path of a chain.
- `transitions.py` cancels, reopens, and reschedules runs.
"""
