"""The list of rules in the package's docstring."""

import pkgutil
import re

from actorjobs._store import recovery


def test_every_function_that_a_rule_names_exists() -> None:
    names = set(re.findall(r"`(\w+(?:\.\w+)+)`", recovery.__doc__ or "")) - {"ctx.idempotency_key"}

    assert names
    for name in names:
        package = "actorjobs" if name.startswith("_") else recovery.__name__
        assert callable(pkgutil.resolve_name(f"{package}.{name}")), name
