"""Keep a pool bounded, and free of deadlocks, while its handlers wait for other runs.

A waiting handler keeps its slot from the backlog, and lends it only to a *needed* run: one
that some waiting handler, on any worker, cannot do without. `_model/wait_graph.py` gives
each needed run a *depth*, which is the number of handlers that wait above it.

A needed run starts while fewer than `concurrency` of the pool's handlers are at least as
deep. A pool therefore has at most `concurrency` live handlers per level of nested waits.
The deepest needed run can always start eventually: if a handler that is in its way were
waiting for a run that has not started, that run would be deeper still.

Simpler rules fail:

- Lending to any run once the pool has stalled starts the whole backlog.
- Lending to the children of running parents deadlocks on a unique run that another parent
  has dispatched.
- Lending only to what this worker's handlers need deadlocks if handlers on two workers
  wait for each other's queues.
- Lending to any needed run, without depths, is unbounded if one handler awaits many runs
  that wait in turn.

`recorder` publishes this worker's waits, and `lender` reads the graph. `loans` applies the
rule to one pool, and `deadlocks` logs the waits that no loan can end.
"""
