"""The state that all requests to a dashboard share."""

from __future__ import annotations

from dataclasses import dataclass

from jinja2 import Environment

from actorjobs._admin.operators.redaction import RedactorRegistry
from actorjobs._runtime.runtime import Runtime
from actorjobs.web._cache import QueryCache
from actorjobs.web._live_updates import ChangeFeed


@dataclass(frozen=True, kw_only=True)
class AppState:
    """The services and settings of one dashboard."""

    runtime: Runtime
    templates: Environment
    redactors: RedactorRegistry
    change_feed: ChangeFeed
    cache: QueryCache
    name: str
    environment: str | None
    trace_url: str | None
