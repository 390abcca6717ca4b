"""Users, roles, permissions and token authentication."""

from __future__ import annotations

import hmac
import inspect
import logging
import re
import tomllib
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from types import EllipsisType
from typing import Any, Final, Literal, TypeAlias, get_args
from urllib.parse import urlsplit

from starlette.requests import Request

from actorjobs._support.decoding import read_settings_file
from actorjobs._support.validation import Tenant
from actorjobs.errors import InvalidOption
from actorjobs.web._auth.scope import DIMENSIONS, Scope, UserDenied

logger = logging.getLogger("actorjobs.dashboard")

Permission: TypeAlias = Literal[
    "view", "payloads", "retry", "cancel", "send", "queues", "delete", "dispatch", "audit", "secrets"
]
"""The name of a permission. See `User` for what each one allows."""
Role: TypeAlias = Literal["viewer", "support", "operator", "admin"]
"""The name of a predefined set of permissions. See `User`."""

ALL_PERMISSIONS: Final = frozenset[Permission](get_args(Permission))
ROLES: Final[Mapping[Role, frozenset[Permission]]] = {
    "viewer": frozenset({"view"}),
    "support": frozenset({"view", "payloads", "retry", "cancel"}),
    "operator": ALL_PERMISSIONS - {"secrets"},
    "admin": ALL_PERMISSIONS,
}
SAME_SITE_COOKIE: Final = "actorjobs_same_site"
"""A `SameSite=Strict` cookie, which browsers omit from cross-site requests."""
MIN_TOKEN_LENGTH: Final = 16
_TOKEN_FILE_FORMAT: Final = 'Expected one TOML table per user, such as [ann] followed by token = "...".'
_PROXY_HEADERS: Final = ("forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip")
_LOOPBACK_HOSTS: Final = frozenset({"localhost", "127.0.0.1", "::1"})


@dataclass(frozen=True, slots=True, init=False)
class User:
    """A person or API client, with a set of permissions and a scope.

    | Permission | Allows                                                | Minimum role |
    |------------|-------------------------------------------------------|--------------|
    | `view`     | Viewing states, times and names                       | `viewer`     |
    | `payloads` | Viewing redacted payloads, results and error messages | `support`    |
    | `retry`    | Retrying, replaying and rescheduling runs             | `support`    |
    | `cancel`   | Canceling runs                                        | `support`    |
    | `send`     | Sending messages to durable runs, such as approvals   | `operator`   |
    | `queues`   | Changing queues, limits and schedules                 | `operator`   |
    | `delete`   | Deleting runs and, with `queues`, schedules           | `operator`   |
    | `dispatch` | Dispatching runs, and reading their state and result  | `operator`   |
    | `audit`    | Reading the audit log                                 | `operator`   |
    | `secrets`  | Revealing redacted values                             | `admin`      |

    Each role includes the permissions of the roles above it in the table.

    Attributes:
        name: The principal that is recorded in the audit log. Users with the same name
            can read each other's dispatches through the admin API.
        permissions: All permissions of the user, including those from the role.

    Example:
        ```python
        User(name="ann", role="support", tenants=["acme"])
        User(name="bob", role="support", permissions=["send"], jobs=["refunds:approve"])
        User(name="billing-service", permissions=["dispatch"], queues=["billing"])
        ```
    """

    name: str
    permissions: frozenset[Permission]
    _scope: Scope

    def __init__(
        self,
        *,
        name: str,
        role: Role | EllipsisType = ...,
        permissions: Collection[Permission] | None = None,
        queues: Collection[str] | None = None,
        jobs: Collection[str] | None = None,
        tenants: Collection[Tenant] | None = None,
    ) -> None:
        """Create a user.

        If several of `queues`, `jobs` and `tenants` are set, a run must match all of them.

        Args:
            name: The principal to record in the audit log. Must not be empty.
            role: `"viewer"`, `"support"`, `"operator"` or `"admin"`. If both `role` and
                `permissions` are omitted, the role is `"viewer"`. `None` is rejected,
                so that a failed role lookup cannot grant access.
            permissions: The permissions to grant in addition to those of the role.
            queues: Limit the user to runs in these queues.
            jobs: Limit the user to runs of these jobs.
            tenants: Limit the user to runs of these tenants (strings, integers, or UUIDs).

        Raises:
            InvalidOption: The name is empty, the role or a permission is unknown, or a
                scope argument is not a collection of exact names.
        """
        # The arguments may come from a file, so their annotations cannot be trusted.
        untyped: dict[str, Any] = {"name": name, "role": role, "permissions": permissions}
        if not name or not isinstance(untyped["name"], str):
            raise InvalidOption("name must be a non-empty string. It identifies the user in the audit log.")
        if role is not ... and role not in list(ROLES):
            raise InvalidOption(f"Unknown role {role!r}. Expected one of: {', '.join(ROLES)}.")
        if not isinstance(untyped["permissions"], list | tuple | set | frozenset | None):
            raise InvalidOption('permissions must be a list, such as ["view", "retry"].')
        unknown = [permission for permission in permissions or () if permission not in get_args(Permission)]
        if unknown:
            raise InvalidOption(
                f"Unknown permission {unknown[0]!r}. Expected one of: {', '.join(get_args(Permission))}."
            )
        role_permissions: frozenset[Permission] = frozenset()
        if role is not ...:
            role_permissions = ROLES[role]
        elif permissions is None:
            role_permissions = ROLES["viewer"]
        object.__setattr__(self, "name", name)
        object.__setattr__(self, "permissions", role_permissions.union(permissions or ()))
        object.__setattr__(self, "_scope", Scope.of(queues=queues, jobs=jobs, tenants=tenants))


def get_scope(user: User) -> Scope:
    """Return the runs that a user's permissions apply to."""
    return user._scope  # pyright: ignore[reportPrivateUsage]


Authorize: TypeAlias = Callable[[Request], User | Awaitable[User | None] | None]
"""A sync or async function that returns the user of a request, or `None` to reject it."""


class Tokens:
    """An `authorize` function that authenticates users by secret token.

    API clients send the header `Authorization: Bearer TOKEN`. People enter their token
    on the sign-in page.

    Example:
        ```python
        tokens = Tokens({os.environ["ANN_TOKEN"]: User(name="ann", role="admin")})
        dashboard = Dashboard(runtime, authorize=tokens)
        ```
    """

    def __init__(self, users: Mapping[str, User]) -> None:
        """Create a fixed set of tokens.

        Args:
            users: A mapping from token to user.

        Raises:
            InvalidOption: A token is shorter than 16 characters.
        """
        if any(len(token) < MIN_TOKEN_LENGTH for token in users):
            raise InvalidOption(
                f"A token must have at least {MIN_TOKEN_LENGTH} characters. Generate one with `openssl rand -hex 16`."
            )
        # Keying by digest keeps the lookup time from leaking information about the tokens.
        self._users = {_digest(token): user for token, user in users.items()}
        self._path: Path | None = None
        self._version: object = None

    @classmethod
    def read(cls, path: Path) -> Tokens:
        """Load tokens from a TOML file, and reload them whenever the file changes.

        If a reload fails, all tokens are rejected until the file is fixed.

        Args:
            path: A file with one table per user. The table's name is the user's name.
                Its keys are `token` and, optionally, the other arguments of `User`.

        Returns:
            The tokens in the file.

        Raises:
            InvalidOption: The file is unreadable or invalid, or two users share a token.
        """
        version = _file_version(path)
        tables = _read_tables(path)
        try:
            users = {str(table["token"]): _parse_user(name, table) for name, table in tables.items()}
        except (TypeError, KeyError, AttributeError):
            raise InvalidOption(f"Cannot read tokens from {path}. {_TOKEN_FILE_FORMAT}") from None
        if len(users) < len(tables):
            raise InvalidOption(f"Two users in {path} have the same token. Give each user a different token.")
        tokens = cls(users)
        tokens._path = path
        tokens._version = version
        return tokens

    def __call__(self, request: Request) -> User | None:
        """Authenticate a request by its bearer token.

        Args:
            request: The request to authenticate.

        Returns:
            The user, or `None` if the token is missing or unknown.
        """
        token = parse_bearer_token(request)
        return None if token is None else self.user(token)

    def user(self, token: str) -> User | None:
        """Look up the user of a token.

        Args:
            token: The token. Surrounding whitespace is ignored.

        Returns:
            The user, or `None` if the token is unknown.
        """
        return self._current_users().get(_digest(token.strip()))

    def _verify_mac(self, session_id: str, mac: str) -> User | None:
        """Return the user whose current token produced a session's `token_mac`, if any."""
        expected = mac.encode(errors="replace")
        for key, user in self._current_users().items():
            if hmac.compare_digest(_compute_mac(key, session_id).encode(), expected):
                return user
        return None

    def _current_users(self) -> Mapping[bytes, User]:
        """Return the users by token digest, reloading the file if it has changed."""
        if self._path is not None and (version := _file_version(self._path)) != self._version:
            self._version = version
            try:
                self._users = self.read(self._path)._users
            except InvalidOption as error:
                self._users = {}
                logger.error("All tokens are rejected until the token file is fixed: %s", error)
        return self._users


def token_mac(token: str, session_id: str) -> str:
    """Compute the MAC that binds a session to a token without revealing either."""
    return _compute_mac(_digest(token.strip()), session_id)


def parse_bearer_token(request: Request) -> str | None:
    """Return the bearer token from the `Authorization` header, if there is one."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token if scheme.lower() == "bearer" else None


def local_user(request: Request) -> User | None:
    """Authorize requests to a loopback host name that did not pass through a proxy."""
    # Checking the `Host` header prevents DNS rebinding attacks.
    try:
        host = urlsplit(f"//{request.headers.get('host', '')}").hostname
    except ValueError:
        return None
    is_forwarded = any(name in request.headers for name in _PROXY_HEADERS)
    return User(name="local", role="operator") if host in _LOOPBACK_HOSTS and not is_forwarded else None


async def resolve_user(authorize: Authorize, request: Request) -> User | None:
    """Call `authorize`, and await the result if necessary.

    Returns:
        The user, or `None` if the result is false.

    Raises:
        InvalidOption: The result is true, but not a `User`.
    """
    result: object = authorize(request)
    if inspect.isawaitable(result):
        result = await result
    if isinstance(result, User):
        return result
    if result:
        raise InvalidOption(
            f"Expected authorize to return a User or None, got {type(result).__name__}. "
            'To grant access, return User(name="ann", role="operator").'
        )
    return None


def is_same_origin(request: Request) -> bool:
    """Return `False` if a browser sent the request on behalf of another site (CSRF)."""
    fetch_site = request.headers.get("sec-fetch-site")
    if fetch_site is not None:
        return fetch_site in ("same-origin", "none")
    # Over plain HTTP, browsers send only Origin. A proxy may rewrite Host, so the same-site cookie is accepted too.
    origin = request.headers.get("origin")
    host = request.headers.get("host")
    return origin is None or origin.partition("://")[2] == host or SAME_SITE_COOKIE in request.cookies


def _read_tables(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(read_settings_file(path, f"the token file {path}"))
    except tomllib.TOMLDecodeError as error:
        # The message may quote a token, but before Python 3.14, the error has no attribute for the line.
        position = re.search(r"\(at (line \d+), column \d+\)$", str(error))
        where = "the end of the file" if position is None else position[1]
        raise InvalidOption(f"Cannot read tokens from {path}: invalid TOML at {where}. {_TOKEN_FILE_FORMAT}") from None


def _parse_user(name: str, table: Mapping[str, Any]) -> User:
    unknown = sorted(table.keys() - {"token", "role", "permissions", *DIMENSIONS})
    if unknown:
        raise InvalidOption(
            f"Unknown key {unknown[0]!r} in [{name}]. Expected token, role, permissions, queues, jobs or tenants."
        )
    try:
        return User(name=name, **{key: value for key, value in table.items() if key != "token"})
    except InvalidOption as error:
        raise InvalidOption(f"Invalid user [{name}]: {error}") from None


def _file_version(path: Path) -> object:
    """Return a value that changes whenever the file does."""
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns


def _compute_mac(key: bytes, session_id: str) -> str:
    return hmac.digest(key, session_id.encode(errors="replace"), "sha256").hex()


def _digest(token: str) -> bytes:
    return sha256(token.encode(errors="replace")).digest()


def require(user: User, permission: Permission) -> None:
    """Raise `PolicyDenied` unless the user has the permission."""
    if permission not in user.permissions:
        raise UserDenied(f"User {user.name!r} is missing the permission {permission!r}.")


def require_path(user: User, path: str) -> None:
    """Raise `PolicyDenied` unless the route at `path` can enforce the user's scope."""
    scope = get_scope(user)
    if not scope.allows_path(path):
        raise scope.denied_error()
