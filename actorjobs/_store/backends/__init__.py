"""The supported databases, one per directory.

To add a database, export a `Backend` and list it in `registry.py`.
"""
