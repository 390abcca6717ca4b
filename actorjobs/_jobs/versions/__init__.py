"""The rules by which a job keeps its identity from one release to the next.

Runs keep the name and version that they were dispatched with. `routing_keys` are
resolved before a run is recorded, so the store never sees them. The rules that need the
database are in `_store/versions/`.
"""
