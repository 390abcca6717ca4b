"""Handlers in child processes, for jobs with `isolation=`. A child can be killed without harm to other runs.

In the worker:  process_pool     starts, reuses and ends children
                process          one child
                request_handler  does what a handler in a child asks for: progress, checkpoints, dispatches
In the child:   child            its program
                main_thread      where `def` handlers run
                pipe             its connection to the worker
In both:        messages, protocol, places, logs

This file imports nothing, so that a child starts without the store.
"""
