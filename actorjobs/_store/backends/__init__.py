"""The supported databases, one per directory.

To add a database, export a `Backend` from a new package. List it in `registry.py` and
in the `databases` import contract, and add an extra for its driver. Put its statements for
limits in `limits.py`, which `preload` imports even if the driver is missing. Each
migration also needs its column types, which is the only reason to edit a released migration.

On PostgreSQL, even a transaction that changes nothing waits for the synchronous standby
(`postgres/standby.py`). Every `WriteKind` but the default opts out, so read its contract
before you pass `kind=`, or call `write_text` or `write_statement`.

Only PostgreSQL has stand-ins for connections (`schema/connections.py`). The other dialects
always receive a real `Connection`, and narrow its type with `require_sqlalchemy`.
"""
