"""The supported databases, one per directory.

To add a database, export a `Backend` from a new package. List it in `registry.py` and
in the `databases` import contract, and add an extra for its driver. Put its statements for
limits in `limits.py`, which `preload` imports even if the driver is missing. Each
migration also needs its column types, which is the only reason to edit a released migration.

On PostgreSQL, even a transaction that changes nothing waits for the synchronous standby
(`postgres/standby.py`). A `TransactionHint` can opt out, so read its contract before
you add one.
"""
