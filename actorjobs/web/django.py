"""Authenticate dashboard users with their Django login session."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.auth import get_user
from django.db import close_old_connections
from django.http import HttpRequest
from starlette.requests import Request

from actorjobs.web._auth.permissions import ROLES, Permission, User

__all__ = ["signed_in", "staff"]


async def staff(request: Request) -> User | None:
    """Authorize Django staff users. Pass this function as `authorize` to `Dashboard`.

    Superusers get the `admin` role. Other staff users get the `viewer` role, plus the
    roles of their groups `actorjobs-support`, `actorjobs-operator` and
    `actorjobs-admin`.

    Args:
        request: The dashboard request, which carries Django's session cookie.

    Returns:
        The dashboard user, or `None` unless an active staff user is logged in.

    Example:
        ```python
        dashboard = Dashboard(runtime, authorize=staff)
        ```
    """
    return await signed_in(request, _user_from_groups)


async def signed_in(request: Request, user_for: Callable[[Any], User | None]) -> User | None:
    """Authorize the logged-in Django user with custom rules.

    Args:
        request: The dashboard request, which carries Django's session cookie.
        user_for: A function that maps an active Django user to a dashboard `User`, or to
            `None` to deny access. It runs in a thread, so it can use the ORM.

    Returns:
        The result of `user_for`, or `None` if no active user is logged in.
    """
    session_key = request.cookies.get(settings.SESSION_COOKIE_NAME)
    return await sync_to_async(_load_user)(session_key, user_for) if session_key else None


def _load_user(session_key: str, user_for: Callable[[Any], User | None]) -> User | None:
    request: Any = HttpRequest()
    request.session = import_module(settings.SESSION_ENGINE).SessionStore(session_key)
    # After a SECRET_KEY rotation, Django would cycle the session key, but the browser would never get the new cookie.
    request.session.cycle_key = lambda: None
    close_old_connections()
    try:
        account: Any = get_user(request)
        return user_for(account) if account.is_authenticated and account.is_active else None
    finally:
        close_old_connections()


def _user_from_groups(account: Any) -> User | None:
    if not account.is_staff:
        return None
    groups = set(account.groups.values_list("name", flat=True))
    permissions = frozenset[Permission]().union(
        *(granted for role, granted in ROLES.items() if f"actorjobs-{role}" in groups)
    )
    return User(
        name=account.get_username(), role="admin" if account.is_superuser else "viewer", permissions=permissions
    )
