"""The installed version of this package."""

from __future__ import annotations

from functools import cache
from importlib.metadata import version


@cache
def installed_version() -> str:
    """Return the package version, such as `1.2.3`.

    The result is cached because each lookup parses the package metadata, which includes
    the whole README.

    Raises:
        PackageNotFoundError: The package is not installed.
    """
    return version("actorjobs")
