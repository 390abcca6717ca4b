"""The store, which keeps the durable record of runs.

`open_store` returns a `Store` with one repository per concern, such as `store.attempts`
or `store.schedules`. The repositories share a `StoreContext`, which holds the database,
its dialect, and the namespace.

A method decorated with `@reads` or `@writes` runs in one transaction. Write it as a
synchronous function that takes a connection. Callers await it and omit the connection.

Every operation follows these rules:

- Round trips must not grow with the number of runs, keys, or batches. Read all rows
  first, decide in Python, and write with `schema/bulk.py`. Split statements only by
  size, or per level of ancestors, replays, or dependencies. Add each new operation to
  `tests/store/round_trips`.
- Make decisions on a `TypedRow` (`schema/typed_row.py`), and build the query from that
  type. Untyped `Values` are only for parameters, for conversion to model objects, and for
  the statements that insert, claim, and settle runs. The shared types for runs are in
  `sql/run_types.py`.
- A function that runs in `write_text`, `write_statement`, or a `FastPath` may receive a
  stand-in for the connection. Annotate it with a protocol from `schema/connections.py`.
- Lock runs by ID, with `lock_rows`. To lock the holder of a key, use `fetch_holders`
  (`versions/keys.py`), which first finds its ID. On MariaDB and MySQL, a lock taken
  through the key's index deadlocks with claims and settlements.
- Read encrypted columns with `StoreContext.fetch_all`. Only claims bypass it, for
  speed, and `Attempts.claim_due` decrypts the claimed rows.
- Use `execution/fresh_reads.py` for any read that decides to repeat work.
- Convert IDs and trace context in raw SQL. They are strings above the store and binary
  in the database, and SQLite and MySQL silently find no match between bytes and text.
  In SQLAlchemy expressions, the types in `schema/columns.py` convert them. To compare
  an ID column with a text column, use `id_text`.
- Keep plans cacheable. PostgreSQL 18 replans a prepared statement for each execution while
  its actual values look cheaper than average ones, so `among` and the statements in
  `backends/postgres/` hide values in a subquery. Add each frequent operation to
  `tests/store/growth/test_plan_cache.py`.
"""
