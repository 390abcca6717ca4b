"""Gather the facts for the rules in `_model.lease` and `_model.poison`, and act on them."""
