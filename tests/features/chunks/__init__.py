"""Jobs that perform several runs in one call."""
