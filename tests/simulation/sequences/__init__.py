"""An exhaustive check of short sequences of operator commands after an outage.

The oracle reads only the application's effects and which commands were accepted, so it
shares no rule with the code that it checks. See `docs/dev/simulation.md`.
"""
