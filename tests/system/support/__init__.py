"""Worker processes, a private PostgreSQL server and the history checker."""
