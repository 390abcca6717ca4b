"""Keep keys, limits, and chain inputs valid when a release changes a job."""
