"""The operations that change runs, with one module per verb.

Each operation is one transaction. It locks the runs, checks the rules, writes the values
from `states.py`, and then updates the features that are affected.

- `admit.py` inserts runs and resolves duplicates, with the keys of `uniqueness/`.
- `unblock.py` starts or ends the runs whose dependencies have finished. See
  `dependencies/__init__.py` for the path of a chain.
- `cancel.py`, `retry.py`, `reschedule.py`, and `delete.py` act on request, and share `commands.py`.
- `expire.py` ends the runs that have missed their start deadline.

Claims and settlements are in `execution/`. A few steps are shared with operations outside
this package, and also use `states.py`: waking a run (`durable/`), blocking it again
(`recovery/reopening.py`), replacing it (`uniqueness/keys.py`), and quarantining it (`context.py`).
"""
