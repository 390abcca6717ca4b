"""One directory per database. To add a database, export a `Backend` and list it in `registry.py`."""
