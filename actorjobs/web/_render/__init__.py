"""Format, redact and render the data that pages show."""
