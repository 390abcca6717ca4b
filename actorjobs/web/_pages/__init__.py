"""The page handlers, with one module per section of the dashboard."""
