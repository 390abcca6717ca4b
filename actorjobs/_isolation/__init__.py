"""Run the handlers of jobs with `isolation=` in child processes.

A child process can be killed without affecting other runs. The worker sends it the
whole `Claim` over a socket. The child validates the payload, calls the middleware and
the handler, and returns the outcome. To stop the handler, the worker kills the child's
process group.

Children are forked from a fork server, because the worker itself has threads and
connections. If the server finds a fork hazard, or a fork fails, the child is spawned
instead.

In the worker:
    parent.runner: The engine's runner for isolated jobs.
    parent.pool: Starts, reuses, and stops child processes.
    parent.process: The handle for one child process.
    parent.actor: The proxy for an actor that lives in a child.
    parent.fork_server: Starts the fork server and requests children from it.
    bootstrap: Builds the setup message for a new child.
    request_handler: Handles a child's requests, such as checkpoints and dispatches.

In the child:
    child.main: The entry point.
    child.main_thread: Runs `def` handlers and hooks.
    child.pipe: The connection to the worker.
    child.resource_limits: Limits memory, CPU time, and open files.

In the fork server:
    child.fork_server: The entry point.

The remaining modules are used on both sides. This file imports nothing, so that a
child can start without importing the store.
"""
