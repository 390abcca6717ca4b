"""The private part of the admin API, which the CLI and the dashboard use."""
