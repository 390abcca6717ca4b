"""Jobs that reach a worker as broker messages instead of through the database."""
