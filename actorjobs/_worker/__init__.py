"""The worker: everything that performs runs in one process.

`factory` assembles a worker and lists its maintenance tasks, and `worker` starts and
stops it. A lost connection is not a crash. It appears in `runtime.health` and in the
worker's database row, where `actorjobs doctor` finds it.
"""
