"""Check that a program behaves the same with and without `tx=`, on every database.

`programs` generates a program from a seed, `application` defines its jobs, and `player`
records what it observes. See docs/dev/simulation.md.

Only a difference that docs/reference/job-rules.md lists may be excluded. Each exclusion
has a comment that starts with "Allowed" and names its entry.
"""
