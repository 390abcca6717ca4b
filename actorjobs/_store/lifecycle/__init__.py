"""State changes that span features: admit, unblock, cancel and reopen runs."""
