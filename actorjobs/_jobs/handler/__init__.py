"""The context of a running handler, with its logs and its open transactions."""
