"""Durable steps, sleeps and messages, as a handler sees them."""
