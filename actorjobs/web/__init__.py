"""The dashboard and the admin API: pages and JSON on the record of all runs. Needs `actorjobs[dashboard]`."""

try:
    from actorjobs.web._app import Dashboard
    from actorjobs.web._auth.permissions import Authorize, Permission, Role, Tokens, User
    from actorjobs.web._auth.scope import Scope
except ModuleNotFoundError as missing:
    if missing.name not in ("starlette", "jinja2"):
        raise
    raise ImportError("the dashboard needs Starlette and Jinja2: install actorjobs[dashboard]") from missing

__all__ = ["Authorize", "Dashboard", "Permission", "Role", "Scope", "Tokens", "User"]
