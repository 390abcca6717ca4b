"""The handler's side of durable execution. docs/jobs/durable-steps.md has the rules.

Start with `context`, the public API. Its operations (`steps`, `waits`) pass the `gate`,
and are recorded in the attempt's `journal`. The journal is also the attempt's
`Supervisor`, so it takes over the timeout and cancellation. `branches` suspends the run
when no branch can continue.

The `effect_scope` context variable holds the current branch or try. A dispatch is
therefore rejected, or gets its key, where the request is built and without I/O.

When a handler fails, `failures` finds the operations that ended the run, and the
journal marks them with a `Role`. From those entries and the compensations,
`_model/recovery.py` decides what an operator may do.

A `JournalBackend` stores the entries. `_worker/durable.py` implements it with
`_store/durable/`, `_isolation/durable.py` for child processes, and
`_runtime/inline/durable.py` for tests.
"""
