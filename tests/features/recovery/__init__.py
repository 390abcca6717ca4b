"""The rules of recovery, as the guide to dead letters states them."""
