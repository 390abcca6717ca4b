"""URLs whose credentials can change while a process runs.

A user's function, a `_FILE` variable, and Django's settings all become a `UrlSource`.
The URL that it returns when a runtime opens selects the server. Each new connection
then calls it again for the current credentials.

The setting is a `RenewableUrl`, a string that carries its source, so pass it on
unchanged.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from threading import Thread
from typing import Any, TypeVar

from actorjobs.errors import ActorJobsError, BrokerUnavailable, InvalidOption, StoreUnavailable, describe

T = TypeVar("T")

LOAD_TIMEOUT_SECONDS = 10.0
"""The timeout for the first call, when the URL's own connect timeout is still unknown."""
_ASYNC_FUNCTION = (
    "Expected {} to be a regular function, got an async function. Use `def`. "
    "The function runs in a separate thread, so it can block or call asyncio.run()."
)
_ADVICE = (
    "For a SQLAlchemy URL or engine.url, use url.render_as_string(hide_password=False). "
    "For a Pydantic URL, use str(url), and for a SecretStr, use get_secret_value()."
)


class BrokerUrlUnavailable(BrokerUnavailable):
    """The source of the broker URL failed. A retry may succeed."""


class RenewableUrl(str):
    """A URL that carries its source from the settings to the code that connects."""

    source: UrlSource

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)  # The source's function may not be picklable.


class UrlSource:
    """A function that returns the current URL of the store or the broker.

    Errors never quote the function's result or exception, which may contain a secret.
    Only the message of an `InvalidOption` is passed on.
    """

    def __init__(self, kind: str, function: Callable[[], object], name: str) -> None:
        """Wrap `function`. `kind` is "store" or "broker", and `name` is for messages."""
        self._kind = kind
        self._function = function
        self._name = name
        self.loaded: RenewableUrl | None = None
        """The URL that the settings report. New connections do not update it."""

    def set_loaded(self, text: str) -> RenewableUrl:
        url = RenewableUrl(text)
        url.source = self
        self.loaded = url
        return url

    def load_once(self) -> RenewableUrl:
        """Return the loaded URL, or else block until the function returns one."""
        if self.loaded is not None:
            return self.loaded
        thread, result = self._start()
        thread.join(LOAD_TIMEOUT_SECONDS)  # A lingering thread would keep a supervisor from forking.
        return self.set_loaded(self._unwrap(result, LOAD_TIMEOUT_SECONDS))

    async def load(self) -> None:
        """Replace the loaded URL, without blocking the event loop."""
        self.set_loaded(await self._fetch(LOAD_TIMEOUT_SECONDS))

    async def renew(
        self, original: T, *, parse: Callable[[str], T], target: Callable[[T], Mapping[str, object]], timeout: float
    ) -> T:
        """Return the parsed URL for a new connection.

        Args:
            original: The parsed URL that the runtime was opened with.
            parse: A function that parses a URL or raises `InvalidOption`.
            target: A function that returns the parts of a URL that must not change.
            timeout: The seconds to wait for the function.

        Raises:
            StoreUnavailable: The store's function failed, or its URL is unusable.
            BrokerUnavailable: The broker's function failed, or its URL is unusable.
        """
        try:
            text = await self._fetch(timeout)
        except InvalidOption as error:
            raise self._unavailable(str(error)) from None
        try:
            url = parse(text)
        except InvalidOption:
            url = None  # In a partly written URL, the password can be mistaken for a port and quoted.
        if url is None:
            raise self._unavailable("The URL is invalid. Check that it is complete and percent-encoded.")
        expected = target(original)
        actual = target(url)
        if changed := [part for part in expected if expected[part] != actual[part]]:
            raise self._unavailable(
                f"Expected only the credentials to change, got a URL that differs in its {' and '.join(changed)}. "
                "Restore the URL, or restart the process to use the new one."
            )
        return url

    async def _fetch(self, timeout: float) -> str:
        _, result = self._start()
        finished = asyncio.wrap_future(result)
        try:
            await asyncio.wait({finished}, timeout=timeout)
        finally:
            finished.cancel()  # The loop may be closed by the time that the call returns.
        return self._unwrap(result, timeout)

    def _start(self) -> tuple[Thread, Future[str | ActorJobsError]]:
        # An executor could be saturated by handlers, and a hung call would keep it from shutting down.
        result = Future[str | ActorJobsError]()
        result.set_running_or_notify_cancel()
        thread = Thread(target=lambda: result.set_result(self._call()), name="actorjobs-url", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            raise self._unavailable(f"Cannot start a thread: {error}.") from None
        return thread, result

    def _call(self) -> str | ActorJobsError:
        """Call the function. An error is returned, so that it has no chained exception."""
        try:
            url = self._function()
        except InvalidOption as error:
            return InvalidOption(str(error))
        except BaseException as error:
            return self._unavailable(
                f"It raised {type(error).__name__}, whose message is omitted because it may contain a secret."
            )
        if inspect.iscoroutine(url):
            url.close()
            return InvalidOption(_ASYNC_FUNCTION.format(self._kind))
        if not isinstance(url, str):
            return InvalidOption(f"Expected {self._name} to return a string, got {describe(url)}. {_ADVICE}")
        return url.strip() or self._unavailable("It returned an empty string.")

    def _unwrap(self, result: Future[str | ActorJobsError], timeout: float) -> str:
        outcome = result.result() if result.done() else self._unavailable(f"It did not return within {timeout:g} s.")
        if isinstance(outcome, ActorJobsError):
            raise outcome
        return outcome

    def _unavailable(self, reason: str) -> ActorJobsError:
        error_class = StoreUnavailable if self._kind == "store" else BrokerUrlUnavailable
        return error_class(f"Cannot get the {self._kind} URL from {self._name}. {reason}")


def get_source(url: str) -> UrlSource | None:
    return url.source if isinstance(url, RenewableUrl) else None


def parse_url_argument(kind: str, value: object) -> str | UrlSource | None:
    """Return a `store` or `broker` argument, wrapped in a source if it is a function.

    Raises:
        InvalidOption: The value is not a string or a regular function without arguments.
    """
    if value is None or isinstance(value, str):
        return value
    expected = f"Expected {kind} to be a URL string, or a function that takes no arguments and returns one"
    if not callable(value):
        raise InvalidOption(f"{expected}, got {describe(value)}. {_ADVICE}")
    if inspect.iscoroutinefunction(value):
        # A worker connects from several event loops, and an async client is bound to one.
        raise InvalidOption(_ASYNC_FUNCTION.format(kind))
    try:
        inspect.signature(value).bind()
    except TypeError:
        raise InvalidOption(f"{expected}, got a function that requires arguments. Use functools.partial.") from None
    except ValueError:  # Some built-in functions have no signature.
        pass
    return UrlSource(kind, value, f"the {kind}= function")


async def load_urls(overrides: Mapping[str, object]) -> None:
    """Load the URL of each source, so that loading the settings does not block."""
    for value in overrides.values():
        if isinstance(value, UrlSource):
            await value.load()
