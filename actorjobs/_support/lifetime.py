"""Context variables that expire when their attempt ends.

Tasks and threads copy the context in which they start, and can outlive the handler that
started them. A copy cannot be reset, so each value refers to a shared `Lifetime`.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import Generic, TypeVar

T = TypeVar("T")


class Lifetime:
    """The time during which an attempt's handler is executing.

    This is a reentrant, thread-safe context manager that ends with its last block.
    """

    __slots__ = ("_blocks", "_has_started", "run_id", "traceparent")

    def __init__(self, run_id: str, traceparent: str | None) -> None:
        self.run_id = run_id
        self.traceparent = traceparent
        self._has_started = False
        self._blocks: list[None] = []  # Unlike an integer, a list changes atomically.

    @property
    def has_ended(self) -> bool:
        return self._has_started and not self._blocks

    def __enter__(self) -> None:
        self._blocks.append(None)
        self._has_started = True

    def __exit__(self, *_error: object) -> None:
        self._blocks.pop()


current_lifetime: ContextVar[Lifetime | None] = ContextVar("actorjobs_lifetime", default=None)


def find_ended_lifetime() -> Lifetime | None:
    """Return the lifetime of the attempt that the caller has outlived, if any."""
    lifetime = current_lifetime.get()
    return lifetime if lifetime is not None and lifetime.has_ended else None


def extend_lifetime() -> AbstractContextManager[None]:
    """Keep the attempt's variables valid during a block that cannot be interrupted."""
    return current_lifetime.get() or nullcontext()


@dataclass(slots=True)
class _Binding(Generic[T]):
    value: T | None
    lifetime: Lifetime | None


class ExpiringVar(Generic[T]):
    """A context variable that is `None` once the attempt that set it has ended."""

    def __init__(self, name: str) -> None:
        self._variable: ContextVar[_Binding[T] | None] = ContextVar(name, default=None)

    def get(self) -> T | None:
        binding = self._variable.get()
        if binding is None or (binding.lifetime is not None and binding.lifetime.has_ended):
            return None
        return binding.value

    def find_expiry(self) -> Lifetime | None:
        """Return the lifetime whose end has taken a value from the caller, if any."""
        binding = self._variable.get()
        if binding is None or binding.value is None or binding.lifetime is None:
            return None
        return binding.lifetime if binding.lifetime.has_ended else None

    def get_from(self, variables: Context) -> T | None:
        """Return the value in another context, even if it has expired."""
        binding = variables.get(self._variable)
        return None if binding is None else binding.value

    def set(self, value: T | None) -> None:
        self._variable.set(_Binding(value, current_lifetime.get()))

    def bind(self, value: T | None) -> AbstractContextManager[None]:
        """Set the value for a block. It never expires while the block is open."""
        return _Block(self._variable, _Binding(value, None))


class _Block(Generic[T]):
    """The context manager of `ExpiringVar.bind`, which is too hot for a generator."""

    __slots__ = ("_binding", "_lifetime", "_token", "_variable")

    def __init__(self, variable: ContextVar[_Binding[T] | None], binding: _Binding[T]) -> None:
        self._variable = variable
        self._binding = binding

    def __enter__(self) -> None:
        self._lifetime = None if find_ended_lifetime() else current_lifetime.get()
        self._token = self._variable.set(self._binding)

    def __exit__(self, *_error: object) -> None:
        self._binding.lifetime = self._lifetime
        self._variable.reset(self._token)
