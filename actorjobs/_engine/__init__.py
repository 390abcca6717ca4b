"""The life of a run in one process, without any optional feature.

Read the modules in this order: `dispatch` accepts a run, `fetcher` claims it, `pool` gives
it to an actor, `executor` performs the `attempt`, `invoke` calls the handler, `outcome`
classifies its error, `group_commit` records the settlement and `events` announces it.
Features attach through the protocols in `extensions`.
"""
