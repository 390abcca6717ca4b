"""Who may do what in the dashboard."""

from __future__ import annotations

import hmac
import inspect
import logging
import tomllib
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from types import EllipsisType
from typing import Any, Final, Literal, TypeAlias, get_args
from urllib.parse import urlsplit

from starlette.requests import Request

from actorjobs.errors import InvalidOption, PolicyDenied
from actorjobs.web._auth.scope import KINDS, Scope

logger = logging.getLogger("actorjobs.dashboard")

Permission: TypeAlias = Literal[
    "view", "payloads", "retry", "cancel", "queues", "delete", "dispatch", "audit", "secrets"
]
"""See `User`."""
Role: TypeAlias = Literal["viewer", "support", "operator", "admin"]

ALL_PERMISSIONS: Final = frozenset[Permission](get_args(Permission))
ROLES: Final[Mapping[Role, frozenset[Permission]]] = {
    "viewer": frozenset({"view"}),
    "support": frozenset({"view", "payloads", "retry", "cancel"}),
    "operator": ALL_PERMISSIONS - {"secrets"},
    "admin": ALL_PERMISSIONS,
}
SAME_SITE: Final = "actorjobs_same_site"
"""A cookie that browsers send only with requests that our own pages make."""
SHORTEST_TOKEN: Final = 16
_FORWARDED: Final = ("forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip")
_LOCAL: Final = frozenset({"localhost", "127.0.0.1", "::1"})


@dataclass(frozen=True, slots=True, init=False)
class User:
    """A person or a program, with its rights and the runs that they apply to."""

    name: str
    permissions: frozenset[Permission]
    scope: Scope

    def __init__(
        self,
        *,
        name: str,
        role: Role | EllipsisType = ...,
        permissions: Collection[Permission] | None = None,
        queues: Collection[str] | None = None,
        jobs: Collection[str] | None = None,
        tenants: Collection[str] | None = None,
    ) -> None:
        """The user has the rights of the `role` and those in `may`. Without both it is an operator. `role=None`,
        as from a failed look-up, is refused.

        Rights: `look` (states, times, names), `payloads` (payloads, results and errors, with secrets masked), `retry`
        (retry, replay, reschedule), `cancel`, `queues` (change queues, limits and schedules), `delete`, `dispatch`
        (also send messages), `audit` (read the audit trail), `secrets` (reveal what is masked). A "viewer" may look.
        "support" also has `payloads`, `retry` and `cancel`, an "operator" all but `secrets`, an "admin" all.

        With `queues`, `jobs` or `tenants` the user sees only runs that are in each of these lists. `InvalidOption` for
        an unknown role or right."""
        given: dict[str, Any] = {"name": name, "role": role, "permissions": permissions}  # they may come from a file
        if not name or not isinstance(given["name"], str):
            raise InvalidOption("a user has a name: the audit trail says who did what")
        if role is not ... and role not in [*ROLES]:
            raise InvalidOption(f"there is no role {role!r}: {', '.join(ROLES)}")
        if not isinstance(given["permissions"], list | tuple | set | frozenset | None):
            raise InvalidOption('may is a list of rights, like ["view", "retry"]')
        if wrong := [right for right in permissions or () if right not in get_args(Permission)]:
            raise InvalidOption(f"there is no right {wrong[0]!r}: {', '.join(get_args(Permission))}")
        preset = (
            ROLES[role] if role is not ... else ROLES["operator"] if permissions is None else frozenset[Permission]()
        )
        object.__setattr__(self, "name", name)
        object.__setattr__(self, "permissions", preset.union(permissions or ()))
        object.__setattr__(self, "scope", Scope.of(queues=queues, jobs=jobs, tenants=tenants))


Authorize: TypeAlias = Callable[[Request], User | Awaitable[User | None] | None]
"""Says who makes a request. None refuses it."""


class Tokens:
    """Knows users by their secret tokens. Programs send `Authorization: Bearer TOKEN`, people sign in on a page."""

    def __init__(self, users: Mapping[str, User]) -> None:
        """`users` maps each token to its user."""
        if any(len(token) < SHORTEST_TOKEN for token in users):
            raise InvalidOption(f"a token has at least {SHORTEST_TOKEN} characters: openssl rand -hex 16")
        # By their digests: then the time that a look-up takes tells nothing about the tokens.
        self._users = {_digest(token): user for token, user in users.items()}
        self._path: Path | None = None
        self._version: object = None

    @classmethod
    def read(cls, path: Path) -> Tokens:
        """The tokens of a TOML file with a table for each user: `token`, and the arguments of `User`. The file is read
        again when it has changed. While it cannot be read then, no token is valid."""
        version = _version_of(path)
        try:
            tables = tomllib.loads(path.read_text(encoding="utf-8"))
            users = {str(table["token"]): _user(name, table) for name, table in tables.items()}
        except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError, TypeError, KeyError, AttributeError) as error:
            how = 'write [ann], and below it token = "..."'
            raise InvalidOption(f"{path} has no tokens that can be read ({type(error).__name__}): {how}") from None
        if len(users) < len(tables):
            raise InvalidOption(f"two users in {path} have the same token: give each its own")
        tokens = cls(users)
        tokens._path, tokens._version = path, version
        return tokens

    def __call__(self, request: Request) -> User | None:
        token = parse_bearer_token(request)
        return None if token is None else self.user(token)

    def user(self, token: str) -> User | None:
        """The user with this token."""
        return self._known().get(_digest(token.strip()))

    def token_mac(self, token: str, session_id: str) -> str:
        """What shows that a session was begun with this token, and tells nothing about either."""
        return _proof(_digest(token.strip()), session_id)

    def verify_mac(self, session_id: str, proof: str) -> User | None:
        """The user whose token has this proof. None once the token is removed or changed."""
        wanted, known = proof.encode(errors="replace"), self._known().items()
        return next(
            (user for key, user in known if hmac.compare_digest(_proof(key, session_id).encode(), wanted)), None
        )

    def _known(self) -> Mapping[bytes, User]:
        if self._path is not None and (version := _version_of(self._path)) != self._version:
            self._version = version
            try:
                self._users = self.read(self._path)._users
            except InvalidOption as error:
                self._users = {}
                logger.error("no token is valid until this is mended: %s", error)
        return self._users


def parse_bearer_token(request: Request) -> str | None:
    """The token in the header `Authorization`."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token if scheme.lower() == "bearer" else None


def local_user(request: Request) -> User | None:
    """Anybody on this machine, but nobody behind a proxy. The host name is checked, because another site may have its
    name lead here."""
    try:
        host = urlsplit(f"//{request.headers.get('host', '')}").hostname
    except ValueError:
        return None
    is_forwarded = any(name in request.headers for name in _FORWARDED)
    return User(name="local") if host in _LOCAL and not is_forwarded else None


async def resolve_user(authorize: Authorize, request: Request) -> User | None:
    """The answer of `authorize`, which may be a coroutine function."""
    answer = authorize(request)
    return await answer if inspect.isawaitable(answer) else answer


def is_same_origin(request: Request) -> bool:
    """False if a page of another site made the browser send this request."""
    site = request.headers.get("sec-fetch-site")
    if site is not None:
        return site in ("same-origin", "none")
    # Over plain http, browsers say only where the page came from, and a proxy may tell another name of this host.
    origin = request.headers.get("origin")
    return origin is None or urlsplit(origin).netloc == request.headers.get("host") or SAME_SITE in request.cookies


def _user(name: str, table: Mapping[str, Any]) -> User:
    if unknown := sorted(table.keys() - {"token", "role", "permissions", *KINDS}):
        raise InvalidOption(f"[{name}] has token, role, may, queues, jobs and tenants, not {unknown[0]!r}")
    try:
        return User(name=name, **{key: value for key, value in table.items() if key != "token"})
    except InvalidOption as error:
        raise InvalidOption(f"[{name}]: {error}") from None


def _version_of(path: Path) -> object:
    """What changes when the file does."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _proof(key: bytes, session_id: str) -> str:
    return hmac.digest(key, session_id.encode(errors="replace"), "sha256").hex()


def _digest(token: str) -> bytes:
    return sha256(token.encode(errors="replace")).digest()


def require(user: User, right: Permission) -> None:
    """Raise `PolicyDenied` unless the user has this permission."""
    if right not in user.permissions:
        raise PolicyDenied(f"{user.name} may not do this: it needs the right {right!r}")


def require_path(user: User, path: str) -> None:
    """Raise `PolicyDenied` unless the route at `path` is limited to the user's scope."""
    if not user.scope.allows_path(path):
        raise user.scope.denied_error()
