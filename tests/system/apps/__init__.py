"""Applications that the system tests start and kill."""
