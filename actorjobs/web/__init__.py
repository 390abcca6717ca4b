"""The dashboard and the admin API.

Requires the `actorjobs[dashboard]` extra.
"""

try:
    from actorjobs.web._app import Dashboard
    from actorjobs.web._auth.permissions import Authorize, Permission, Role, Tokens, User
    from actorjobs.web._auth.scope import Scope
except ModuleNotFoundError as error:
    if error.name not in ("starlette", "jinja2"):
        raise
    raise ImportError("The dashboard requires Starlette and Jinja2. Install actorjobs[dashboard].") from error

__all__ = ["Authorize", "Dashboard", "Permission", "Role", "Scope", "Tokens", "User"]
