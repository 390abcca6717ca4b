"""The core lifecycle of a run in one process, without optional features.

A run passes through the modules in this order:

- `dispatch` accepts the run, and `dispatch_group` inserts it within the `dispatch_deadline`.
- `fetcher` claims it.
- `pool` assigns it to an actor, through the `mailbox` of a `crew`.
- `supervision` checks that actor's `instance`, and replaces it if necessary.
- `executor` performs one attempt.
- `attempt` holds that attempt's claim and context, and builds its settlement.
- `handler_call` starts the handler's task, and applies timeouts and cancellation.
- `invoke` calls the handler.
- `rollback` ends the transactions that a failed handler has left on its actor.
- `outcome` classifies the handler's error, if any.
- `pauses` pauses a limit, if that error asks for it.
- `group_commit` records the settlement.
- `events` publishes the settlement.
- `results` and `observers` pass it on to the application.

Features attach through the protocols in `extensions`.

These features implement them:

- `Authorizer`: the policy, in `_runtime/authorization.py`.
- `ClaimStrategy`: limits, in `_worker/limits.py`.
- `Performer`: chunks, in `_worker/chunks.py`.
- `ContextFactory`: batches, journals, streams, and logs, in `_worker/context.py`.
- `Runner`: process isolation, in `_isolation/parent/runner.py`. The default is in
  `invoke`.

A pool also has extra actors, which `_worker/waits` fills with the runs that waiting
handlers need.

There are two deliberate exceptions to this separation. The engine skips the notification
for a run with dependencies, because the run is not due yet. And `pauses` is part of the
engine, because a pause has to reach the mailboxes of all pools.

Between a claim and its settlement, read through `Services.look_up`, which groups the
reads of concurrent attempts. Such a read must not use the admin API's limiter, or
return more rows for a run with more attempts. Only a run's journal and its stream are
loaded in full. `tests/worker/test_lookups.py` checks every job option.

Cancellation cannot stop a thread, so an attempt tracks each `def` handler and step as a
`ThreadCall` (`_support/threads.py`) until the function returns. `handler_call` decides
whether the settlement waits for those calls, by the rules under "Code that keeps
running" in docs/explanation/delivery.md.
"""
