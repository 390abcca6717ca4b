"""Hold this worker's lease and observe the others, by the rules in `_model.lease`.

This package gathers the facts, and pure functions in `_model/` make every decision:

- `lease.phase` decides whether this worker may claim, and whether its handlers may
  continue. `Lease` owns the state. The fetchers and
  `_worker/maintenance/lease_guard.py` apply the result.
- `lease.verdict` decides whether another worker is dead, from its row, lock file, and
  database session. `FailureDetector` applies the result.
- `poison.is_charged` and `poison.delay_after_loss` decide when a lost run starts again,
  if at all. `_worker/maintenance/rescue.py` and `_model/lifecycle.py` apply them.

Heartbeats also elect the leaders, in `Workers.heartbeat` (`_store/execution/workers.py`).
"""
