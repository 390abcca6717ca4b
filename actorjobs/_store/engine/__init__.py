"""The core lifecycle of a run in the database, without optional features.

`dispatches` inserts runs, `attempts` claims and settles them, and `workers` keeps the
leases that claims depend on. Features attach through the protocols in `extensions`.
"""
