"""The values that jobs accept and return."""
