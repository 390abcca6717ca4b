"""Record spans while the application may still install its own tracer provider.

OpenTelemetry keeps the first global provider that is set. A worker that set its provider
before entering `context=` would shut out the application's, and a worker that set it
afterward would lose the spans of that code. A provisional provider avoids both.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

from opentelemetry import trace

from actorjobs._compat.opentelemetry import set_temporary_tracer_provider


class ProvisionalProvider(trace.TracerProvider):
    """A global provider that the application can replace, and that otherwise uses a default."""

    def __init__(self, create_default: Callable[[], trace.TracerProvider | None]) -> None:
        self._create_default = create_default

    @cached_property
    def default(self) -> trace.TracerProvider | None:
        """The provider to use unless the application installs one. It is created on first use."""
        return self._create_default()

    @property  # type: ignore[misc]
    def __class__(self) -> type[Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """The class from which a library decides whether to join this provider or install its own."""
        return trace.ProxyTracerProvider if self.default is None else type(self.default)

    def install(self) -> None:
        set_temporary_tracer_provider(self)

    def withdraw(self) -> None:
        """Leave the global provider unset, unless the application has set it."""
        if trace.get_tracer_provider() is self:
            set_temporary_tracer_provider(None)

    def get_tracer(self, *args: Any, **kwargs: Any) -> trace.Tracer:
        return _ProvisionalTracer(self, lambda provider: provider.get_tracer(*args, **kwargs))

    def __getattr__(self, name: str) -> Any:
        """Forward the SDK's methods, such as `add_span_processor`."""
        return getattr(self.default, name)


class _ProvisionalTracer(trace.ProxyTracer):
    """A tracer that switches to the final provider, because its owner may keep it forever."""

    def __init__(
        self, provisional: ProvisionalProvider, get_tracer: Callable[[trace.TracerProvider], trace.Tracer]
    ) -> None:
        super().__init__(__name__)
        self._provisional = provisional
        self._get_tracer = get_tracer
        self._final: trace.Tracer | None = None

    @property
    def _tracer(self) -> trace.Tracer:
        """The tracer with which the base class starts each span."""
        if self._final is None:
            provider = trace.get_tracer_provider()
            if provider is self._provisional:
                return self._get_tracer(self._provisional.default or trace.NoOpTracerProvider())
            self._final = self._get_tracer(provider)
        return self._final
