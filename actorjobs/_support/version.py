"""The release of this package."""

from __future__ import annotations

from functools import cache
from importlib.metadata import version


@cache
def installed_version() -> str:
    """Like 1.2.3. `PackageNotFoundError` if the code runs without being installed. Kept, since every runtime asks three
    times, and each time the whole README would be parsed."""
    return version("actorjobs")
