"""The core lifecycle of a run in the database, without optional features.

`dispatches` inserts runs, `attempts` claims and settles them, and `workers` keeps the
leases that claims depend on. Features attach through the protocols in `extensions`.

As a deliberate exception, each dialect's claim and settle statements reference the
columns for uniqueness and limits, so that they need only one round trip.
"""
