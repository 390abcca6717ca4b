"""The handler's side of durable execution. docs/jobs/durable-steps.md has the rules."""
