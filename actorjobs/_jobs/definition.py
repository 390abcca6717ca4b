"""A job as dispatchers and workers use it: its name, its options, its payload and result types, and its handler."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from importlib import import_module
from operator import attrgetter
from typing import Any, Final

from typing_extensions import TypeVar

from actorjobs._codec import TypeCodec, decode, encode
from actorjobs._jobs.context import JobContext
from actorjobs._jobs.dispatch.signature import JobSignature, result_codec
from actorjobs._jobs.options.defaults import JobDefaults
from actorjobs._jobs.options.isolation import Process
from actorjobs._jobs.options.limits import Limit
from actorjobs._jobs.options.spec import (
    JOB_CHECKS,
    EnvelopeOptions,
    OnLeaseLoss,
    Upcast,
    check_options,
)
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload
from actorjobs._model.retry import Fixed, Retry
from actorjobs.errors import InvalidOption, PayloadInvalid

DEFAULT_RETRY: Final = Retry()


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Definition(JobSignature):
    """A job with its handler. `script` is module:qualname. `isolation` is None if the handler runs in the worker.

    `constructor` reads the arguments that `Job.build()` has stored, if the job takes any.
    """

    retry: Retry = DEFAULT_RETRY
    timeout: float | None = None
    aliases: tuple[str, ...] = ()
    title: str | None = None
    display_fields: tuple[str, ...] = ()
    encrypt: bool = True
    plaintext_fields: tuple[str, ...] = ()
    upcast: Upcast | None = field(default=None, repr=False)
    messages: Mapping[str, TypeCodec] = field(default_factory=dict[str, TypeCodec], repr=False)
    isolation: Process | None = None
    on_lease_loss: OnLeaseLoss = "cancel"
    limits: tuple[Limit, ...] = ()
    is_async: bool
    constructor: ParametersPayload | None = field(default=None, repr=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return _import_definition, (self.script,)

    @property
    def queue(self) -> str:
        """The queue that its runs go to by default."""
        queue: str = self.template["queue"]
        return queue

    def encode_payload(self, value: object) -> Any:
        """The JSON value of a payload: an instance of the payload's model, or JSON from outside."""
        return self.payload.encode(value)

    def decode_payload(
        self, json_text: str, constructor_args_json: str | None = None, *, version: int | None = None
    ) -> Any:
        """The validated payload of a stored run, for `invoke`. Constructor arguments are checked if given.

        `version` is that of the stored payload; None means the current one. `PayloadInvalid` for what does not fit; the
        message does not show the payload.
        """
        if constructor_args_json is not None:
            self.constructor_args(constructor_args_json)
        if version is not None and version != self.version:
            json_text = self._upcast(json_text, version)
        return self.payload.codec.decode(json_text)

    def _upcast(self, json_text: str, version: int) -> str:
        if version > self.version:
            raise PayloadInvalid(f"payload has version {version}, but this code knows {self.name} up to {self.version}")
        if self.upcast is None:
            return json_text
        try:
            return encode(self.upcast(decode(json_text), version), what="the upcast payload")
        except PayloadInvalid:
            raise
        except Exception as error:  # the user's code may raise anything, and its message may show the payload
            raise PayloadInvalid(f"payload: upcast from version {version} raised {type(error).__name__}") from None

    def constructor_args(self, json_text: str | None) -> Mapping[str, Any]:
        """The stored arguments of the constructor. `PayloadInvalid` if they no longer fit, or if the job takes none."""
        if self.constructor is not None:
            arguments: Mapping[str, Any] = self.constructor.codec.decode(json_text or "{}")
            return arguments
        if json_text not in (None, "", "{}", "null"):
            raise PayloadInvalid("constructor_args: this job takes none")
        return {}

    @property
    def handler(self) -> Callable[..., Any]:
        """The function that does the work."""
        raise NotImplementedError

    def invoke(self, bound: Any, constructor_args_json: str | None, ctx: JobContext[Any]) -> Any:
        """Call the handler. Returns a coroutine if `is_async`; otherwise call this in a thread."""
        raise NotImplementedError

    def backoff_override(self, failures: int, error: BaseException, constructor_args_json: str | None) -> float | None:
        """Seconds until the next attempt as the job's `backoff()` returns them; None if `retry` decides."""
        return None

    def with_defaults(self, defaults: JobDefaults) -> Definition:
        """This job with the runtime's defaults for what it does not set."""
        given = {name: value for name, value in defaults.explicit_options().items() if name in ("retry", "timeout")}
        missing = {name: value for name, value in given.items() if name not in self.declared}
        return replace(self, **missing) if missing else self


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FunctionDefinition(Definition):
    """A job whose handler is a function."""

    function: Callable[..., Any] = field(repr=False)
    takes_context: bool

    @property
    def handler(self) -> Callable[..., Any]:
        return self.function

    def invoke(self, bound: Any, constructor_args_json: str | None, ctx: JobContext[Any]) -> Any:
        context = (ctx,) if self.takes_context else ()
        if isinstance(self.payload, ParametersPayload):
            return self.function(*context, **bound)
        return self.function(bound, *context)


foreign: dict[type, Callable[[Any], Definition]] = {}
"""What returns the definition of jobs that another framework has made, such as Django's tasks, by their type."""


def _import_definition(script: str) -> Definition:
    """Import the job at `module:qualname` and return its definition."""
    module, _, path = script.partition(":")
    job = attrgetter(path)(import_module(module))
    convert = foreign.get(job.__class__)
    definition = convert(job) if convert else getattr(job, "definition", None)
    if not isinstance(definition, Definition):
        raise not_a_job(job)
    return definition


def not_a_job(value: object) -> InvalidOption:
    """Return the error for a value that was passed in place of a job."""
    hint = ": decorate it with @job(...)" if callable(value) else ""
    if type(value) in (list, tuple):
        hint = ": pass the jobs one by one, as in (*jobs)"
    return InvalidOption(f"not a job: a value of type {type(value).__name__}{hint}")


DefinitionT = TypeVar("DefinitionT", bound=Definition)


def define(
    kind: type[DefinitionT],
    name: str,
    *,
    payload: ModelPayload | ParametersPayload,
    result: object,
    script: str,
    options: Mapping[str, Any],
    constructor: ParametersPayload | None = None,
    **own: Any,
) -> DefinitionT:
    """The definition of a job with these `JobOptions`; `own` are the other fields of its kind. `InvalidOption` for what
    cannot work."""
    # An empty list of tags counts as left out, so that `JobDefaults` can set them.
    checked = check_options({**options, "tags": options.get("tags") or None}, checks=JOB_CHECKS)
    _replace_retries(checked)
    declared = {option: checked.pop(option) for option in EnvelopeOptions.__annotations__ if option in checked}
    aliases = checked.get("aliases", ())
    if name in aliases or len(set(aliases)) < len(aliases):
        raise InvalidOption("aliases must differ from the job's name and from each other")
    if declared.get("unique") is not None and payload.fields is not None:
        declared["unique"].check_fields([*payload.fields, *(constructor.fields if constructor else ())])
    if payload.fields is not None:
        limited = [field for limit in checked.get("limits", ()) for field in limit.fields]
        _check_fields("limits", limited, {*payload.fields, "tenant"})
        for option in ("display_fields", "plaintext_fields"):
            _check_fields(option, [path.partition(".")[0] for path in checked.get(option, ())], payload.fields)
    if "isolation" in checked and "<locals>" in script:
        raise InvalidOption("isolation= needs a handler at the top level of a module: a child process must import it")
    return kind(
        name=name,
        payload=payload,
        result=result_codec(result),
        declared=declared,
        script=script,
        constructor=constructor,
        retry=declared.get("retry", DEFAULT_RETRY),
        timeout=declared.get("timeout"),
        **checked,
        **own,
    )


def _check_fields(option: str, named: Iterable[str], known: Iterable[str]) -> None:
    """`InvalidOption` if the option names a field that the payload does not have."""
    if unknown := {*named} - {*known}:
        raise InvalidOption(f"{option}: there is no field {min(unknown)!r}; the payload has {', '.join(sorted(known))}")


def _replace_retries(options: dict[str, Any]) -> None:
    """Replace `retries` and `retry_delay` by the `retry` that they stand for."""
    retries, delay = options.pop("retries", None), options.pop("retry_delay", None)
    if retries is None and delay is None:
        return
    if "retry" in options:
        raise InvalidOption("retry= does not go with retries= and retry_delay=: give one or the other")
    attempts = DEFAULT_RETRY.attempts if retries is None else retries + 1
    options["retry"] = Retry(attempts) if delay is None else Retry(attempts, Fixed(delay))


@contextmanager
def prefix_errors(job: str) -> Generator[None]:
    """Begin the message of every `InvalidOption` below with the job's name."""
    try:
        yield
    except InvalidOption as error:
        raise InvalidOption(f"job {job!r}: {error}") from None
