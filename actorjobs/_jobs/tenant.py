"""The current tenant, which is held in a context variable.

A `tenant` block, a web request, or an attempt sets it, and dispatches inherit it. The
tenant of an attempt expires when its handler returns.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

from actorjobs._support.lifetime import ExpiringVar
from actorjobs._support.validation import Tenant, normalize_tenant
from actorjobs.errors import PolicyDenied

_tenant: ExpiringVar[str] = ExpiringVar("actorjobs_tenant")
_is_anonymous_request = ContextVar("actorjobs_anonymous_request", default=False)
"""Whether the caller serves a web request for which no tenant was resolved."""


def current_tenant() -> str | None:
    """Return the current tenant.

    Returns:
        The tenant of the innermost `tenant` block or of the running handler, or `None`
        if there is no tenant. A task or thread that outlives a handler loses the
        tenant that it inherited from the handler, and must open a `tenant` block to
        dispatch or read.
    """
    return _tenant.get()


@contextmanager
def tenant(name: Tenant | None) -> Generator[None]:
    """Set the current tenant for the duration of a `with` block.

    Runs dispatched inside the block belong to the tenant, and the block cannot read or
    manage other tenants' runs. A `Policy` sees the tenant as `Access.caller`. The value
    is a context variable, so tasks started inside the block inherit it.

    Args:
        name: The tenant, or `None` to clear it. An integer or a UUID is converted to a
            string. A dispatch requires the name to have 1 to 128 characters. In a web
            request that has no tenant, `None` leaves the caller anonymous.

    Raises:
        InvalidOption: The tenant is not a string, an integer, or a UUID.

    Example:
        ```python
        with aj.tenant("acme"):
            await send_welcome.dispatch(42)
        ```
    """
    with _tenant.bind(None if name is None else normalize_tenant(name)):
        yield


def is_anonymous() -> bool:
    """Return `True` in a web request that has no tenant, outside any `tenant` block."""
    return _is_anonymous_request.get() and _tenant.get() is None


@contextmanager
def marking_anonymous(anonymous: bool) -> Generator[None]:
    """Set or clear the mark of an anonymous request for the duration of a block."""
    token = _is_anonymous_request.set(anonymous)
    try:
        yield
    finally:
        _is_anonymous_request.reset(token)


@contextmanager
def request_tenant(name: str | None) -> Generator[None]:
    """Serve a web request as its tenant, or anonymously if it has none."""
    with tenant(name), marking_anonymous(name is None):
        yield


def set_request_tenant(name: str | None) -> None:
    """Apply `request_tenant` to the rest of a task that serves a single request."""
    _tenant.set(name)
    _is_anonymous_request.set(name is None)


def set_handler_tenant(name: str | None) -> None:
    """Set the tenant for the rest of an attempt, which has a `contextvars` context of its own."""
    _tenant.set(name)
    if _is_anonymous_request.get():  # A request has started the worker, or is performing the run inline.
        _is_anonymous_request.set(False)


def has_lost_tenant() -> bool:
    """Return `True` if the caller has outlived the handler from which it inherited a tenant."""
    return _tenant.find_expiry() is not None


def check_tenant_not_lost() -> None:
    """Raise `PolicyDenied` if the caller has lost its tenant, and would otherwise count as an operator."""
    ended = _tenant.find_expiry()
    if ended is not None:
        raise PolicyDenied(
            f"This task or thread has outlived the handler of run {ended.run_id}, and has lost its tenant. "
            "Finish this work before the handler returns, or do it inside `with aj.tenant(name):`. "
            "To act without a tenant, use `with aj.tenant(None):`."
        )
