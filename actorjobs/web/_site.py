"""The state that all requests to a dashboard share."""

from __future__ import annotations

from dataclasses import dataclass

from jinja2 import Environment

from actorjobs._runtime import Runtime
from actorjobs._runtime.redaction import Masks
from actorjobs.web._bulk_operations import Operations
from actorjobs.web._cache import Shared
from actorjobs.web._live_updates import Pulse


@dataclass(frozen=True, kw_only=True)
class Site:
    """The services and settings of one dashboard."""

    runtime: Runtime
    templates: Environment
    masks: Masks
    operations: Operations
    pulse: Pulse
    shared: Shared
    name: str
    environment: str | None
    trace_url: str | None
