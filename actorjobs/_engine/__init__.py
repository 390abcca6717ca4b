"""The core lifecycle of a run in one process, without optional features.

A run passes through the modules in this order:

- `dispatch` accepts the run.
- `fetcher` claims it.
- `pool` assigns it to an actor.
- `executor` performs one attempt.
- `attempt` holds the state of that attempt.
- `invoke` calls the handler.
- `outcome` classifies the handler's error, if any.
- `group_commit` records the settlement.
- `events` publishes the settlement.
- `results` and `observers` pass it on to the application.

Features attach through the protocols in `extensions`.
"""
