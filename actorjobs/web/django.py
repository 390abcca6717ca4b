"""Lets in the staff of a Django project, by the session that Django's own login has made."""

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
    """An `authorize` function. Superusers are admins. Other staff have the roles of their groups "actorjobs-support",
    "actorjobs-operator" and "actorjobs-admin", and are viewers without one."""
    return await signed_in(request, _by_groups)


async def signed_in(request: Request, user_for: Callable[[Any], User | None]) -> User | None:
    """For rules of your own: `user_for` gets the active Django user who is logged in. It runs in a thread and may use
    the ORM. None if nobody is logged in."""
    key = request.cookies.get(settings.SESSION_COOKIE_NAME)
    return await sync_to_async(_user_of)(key, user_for) if key else None


def _user_of(key: str, user_for: Callable[[Any], User | None]) -> User | None:
    asking: Any = HttpRequest()
    asking.session = import_module(settings.SESSION_ENGINE).SessionStore(key)
    # After a change of SECRET_KEY Django would give the session a new key, which the browser would not get from us.
    asking.session.cycle_key = lambda: None
    close_old_connections()
    try:
        account: Any = get_user(asking)
        return user_for(account) if account.is_authenticated and account.is_active else None
    finally:
        close_old_connections()


def _by_groups(account: Any) -> User | None:
    if not account.is_staff:
        return None
    groups = {*account.groups.values_list("name", flat=True)}
    may = frozenset[Permission]().union(*(rights for role, rights in ROLES.items() if f"actorjobs-{role}" in groups))
    return User(name=account.get_username(), role="admin" if account.is_superuser else "viewer", permissions=may)
