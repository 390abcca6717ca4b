"""The handler's side of durable steps, sleeps, and messages."""
