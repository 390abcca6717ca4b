"""The life of a run in the database, without any optional feature.

`dispatches` inserts runs, `attempts` claims and settles them, and `workers` keeps the
leases that claims depend on. Features attach through the protocols in `extensions`.
"""
