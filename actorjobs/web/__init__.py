"""The dashboard and the admin API.

Requires the `actorjobs[dashboard]` extra.
"""

try:
    from actorjobs.web._app import Dashboard
    from actorjobs.web._auth.permissions import Authorize, Permission, Role, Tokens, User
except ModuleNotFoundError as error:
    if error.name not in ("starlette", "jinja2"):
        raise
    raise ImportError("The dashboard requires Starlette and Jinja2. Install actorjobs[dashboard].") from error

__all__ = ["Authorize", "Dashboard", "Permission", "Role", "Tokens", "User"]
