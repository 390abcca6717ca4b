"""Job definitions, options, dispatching, and the handler context."""
