"""Django sends `post_migrate` only to apps with a models module. `_schema.py` creates the tables."""
