"""The rules by which a job keeps its identity from one release to the next."""
