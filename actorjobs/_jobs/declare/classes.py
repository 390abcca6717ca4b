"""Jobs that are classes: with constructor arguments, options shared through a base class, and their own backoff."""

from __future__ import annotations

import dataclasses
import inspect
import logging
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from inspect import Parameter
from types import MethodType
from typing import Any, ClassVar, Final, Generic, Literal, ParamSpec, cast, dataclass_transform

from pydantic import BaseModel
from typing_extensions import TypeVar, Unpack

from actorjobs._codec import LIMITS
from actorjobs._jobs.context import JobContext, call_directly
from actorjobs._jobs.declare.signature import get_type_arguments, is_payload, resolve, unknown_type
from actorjobs._jobs.definition import Definition, define, prefix_errors
from actorjobs._jobs.dispatch.request import (
    ChainLink,
    Dispatchable,
    DispatchRequest,
    RunHandle,
    build_request,
    with_queue,
)
from actorjobs._jobs.dispatch.routing import running_handler
from actorjobs._jobs.options.isolation import Isolation
from actorjobs._jobs.options.limits import Limit
from actorjobs._jobs.options.spec import (
    DEFAULT_QUEUE,
    JOB_CHECKS,
    EnvelopeOptions,
    OnLeaseLoss,
    Options,
    check_job_name,
)
from actorjobs._jobs.options.unique import Unique
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload
from actorjobs._model.retry import Retry
from actorjobs._model.run import Envelope
from actorjobs._model.tracestate import Relation
from actorjobs._support.annotations import get_annotations, get_signature
from actorjobs._support.clock import Duration, seconds
from actorjobs.errors import InvalidOption

P = TypeVar("P", bound=BaseModel)
R = TypeVar("R")
C = TypeVar("C", default=None)
Fields = ParamSpec("Fields")
P2 = TypeVar("P2", bound=BaseModel)
R2 = TypeVar("R2")

_LOGGER = logging.getLogger("actorjobs.job")


class _DefinitionAttribute:
    """The definition of a concrete job class; an abstract one has no such attribute."""

    def __get__(self, instance: object, owner: type[Job[Any, Any, Any]]) -> Definition:
        try:
            return get_class_definition(owner)
        except InvalidOption as abstract:
            raise AttributeError(str(abstract)) from None


@dataclass_transform(kw_only_default=True, field_specifiers=(dataclasses.field,))
class Job(Generic[P, R, C]):
    """Base class of jobs with payload P, result R and application context C. Set `name` and write `perform`.

    Options are class attributes and the same as those of `@job`. Annotated attributes are constructor arguments:
    `build(...)` sets them, and they are stored with the run. A subclass without a `name` is abstract; its subclasses
    inherit its options.
    """

    name: ClassVar[str]
    # For editors and type checkers. `JobOptions` defines which options exist.
    queue: ClassVar[str] = DEFAULT_QUEUE
    retry: ClassVar[Retry | None] = None
    retries: ClassVar[int | None] = None
    retry_delay: ClassVar[Duration | None] = None
    timeout: ClassVar[Duration | None] = None
    priority: ClassVar[int | None] = None
    expires_in: ClassVar[Duration | None] = None
    retention: ClassVar[Duration | None] = None
    tags: ClassVar[Sequence[str]] = ()
    unique: ClassVar[Unique | Literal[False] | None] = None
    trace: ClassVar[Relation | None] = None
    aliases: ClassVar[Sequence[str]] = ()
    title: ClassVar[str | None] = None
    display_fields: ClassVar[Sequence[str]] = ()
    encrypt: ClassVar[bool] = True
    plaintext_fields: ClassVar[Sequence[str]] = ()
    version: ClassVar[int] = 1
    messages: ClassVar[Mapping[str, Any] | None] = None
    isolation: ClassVar[Isolation | None] = None
    on_lease_loss: ClassVar[OnLeaseLoss] = "cancel"
    limits: ClassVar[Limit | Sequence[Limit] | None] = None
    definition: ClassVar[Definition] = cast("Definition", _DefinitionAttribute())

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Check the class and create its definition. `InvalidOption` for what cannot work."""
        super().__init_subclass__(**kwargs)
        caller = inspect.currentframe()
        names = caller.f_back.f_locals if caller and caller.f_back else {}
        with prefix_errors(cls.__name__):
            _make_constructor(cls)
            if "name" in cls.__dict__:
                _define_class(cls, names)
        if inspect.isfunction(cls.__dict__.get("perform")):
            setattr(cls, "perform", _Perform(cls.__dict__["perform"]))  # noqa: B010

    def perform(self, payload: P, ctx: JobContext[C], /) -> R | Coroutine[Any, Any, R]:
        """Do the work. `async def` runs on the event loop, `def` in a thread."""
        raise NotImplementedError(f"{type(self).__name__} has no perform()")

    def backoff(self, failures: int, error: BaseException) -> Duration | None:
        """Seconds (or a timedelta) until the next attempt; None uses `retry`. `failures` counts from 1."""
        return None

    @classmethod
    def upcast(cls, payload: Any, version: int) -> Any:
        """Convert the JSON value of a payload from an older `version` to the current one."""
        return payload

    @classmethod  # pyright: ignore[reportArgumentType] - pyright does not see that `cls` takes its fields
    def build(
        cls: Callable[Fields, Job[P2, R2, Any]], *args: Fields.args, **kwargs: Fields.kwargs
    ) -> Dispatchable[P2, R2]:
        """This job with constructor arguments. `PayloadInvalid` if they do not fit."""
        return _target(cast("type[Job[P2, R2, Any]]", cls), args, kwargs)

    @classmethod
    def _request(cls, payload: P, **options: Unpack[Options]) -> DispatchRequest[R]:
        return build_request(_target(cls), payload, **options)

    @classmethod
    def envelope(cls, payload: P, **options: Unpack[EnvelopeOptions]) -> Envelope:
        """A validated run to dispatch later. Dispatching it twice creates one run."""
        return _target(cls).envelope(payload, **options)

    @classmethod
    def envelopes(cls, payloads: Iterable[P], **options: Unpack[EnvelopeOptions]) -> Sequence[Envelope]:
        """Validated runs with the same options, for `dispatch_many`."""
        return _target(cls).envelopes(payloads, **options)

    @classmethod
    def schedule(cls, payload: P, **options: Unpack[EnvelopeOptions]) -> Envelope:
        """The same as `envelope`."""
        return cls.envelope(payload, **options)

    @classmethod
    async def dispatch(cls, payload: P, **options: Unpack[Options]) -> RunHandle[R]:
        """Create a run. Returns when the run is stored."""
        return await _target(cls).dispatch(payload, **options)

    @classmethod
    async def dispatch_to(cls, queue: str, payload: P, /, **options: Unpack[Options]) -> RunHandle[R]:
        """`dispatch` to this queue."""
        return await cls.dispatch(payload, **with_queue(queue, options))

    @classmethod
    def dispatch_sync(cls, payload: P, **options: Unpack[Options]) -> RunHandle[R]:
        """`dispatch` from a thread without the event loop. On the loop's own thread it raises an error."""
        return _target(cls).dispatch_sync(payload, **options)

    @classmethod
    def step(cls, payload: P | None = None, /, **fields: Any) -> ChainLink[R]:
        """This job as a step of a chain: see `chain`."""
        return _target(cls).step(payload, **fields)

    @classmethod
    def options(cls, **options: Unpack[Options]) -> Dispatchable[P, R]:
        """This job with preset options. Options of a later call replace them."""
        return _target(cls).options(**options)

    @classmethod
    def handle(cls, run_id: str) -> RunHandle[R]:
        """The typed handle of an earlier run. Does not check whether the run exists."""
        definition = get_class_definition(cls)
        return RunHandle(run_id, job=definition.name, decode=definition.decode_result)


_RESERVED: Final = frozenset(name for name in dir(Job) if not name.startswith("__")) | {"name", *JOB_CHECKS}


def get_class_definition(cls: type[Job[Any, Any, Any]]) -> Definition:
    """The definition of a concrete job class; `InvalidOption` for an abstract one."""
    definition: Definition | None = cls.__dict__.get("_own_definition")
    if definition is None:
        raise InvalidOption(f"{cls.__name__} is abstract: give it a name, as in name = 'reports:build'")
    return definition


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ClassDefinition(Definition):
    """A job that is a class. Every call creates an instance."""

    cls: type[Job[Any, Any, Any]]

    @property
    def handler(self) -> Callable[..., Any]:
        return self.cls.perform

    def invoke(self, bound: Any, constructor_args_json: str | None, ctx: JobContext[Any]) -> Any:
        return self.cls(**self.constructor_args(constructor_args_json)).perform(bound, ctx)

    def backoff_override(self, failures: int, error: BaseException, constructor_args_json: str | None) -> float | None:
        """Also None, with a warning, if the job's `backoff` raises or returns an invalid value."""
        if inspect.getattr_static(self.cls, "backoff") is Job.__dict__["backoff"]:
            return None
        try:
            delay = self.cls(**self.constructor_args(constructor_args_json)).backoff(failures, error)
            return None if delay is None else seconds(delay, "the result of backoff()")
        except Exception:  # an error in the user's backoff() must not prevent the retry
            _LOGGER.warning("backoff() of job %r failed: its retry policy is used", self.cls.name, exc_info=True)
            return None


@dataclass(frozen=True, slots=True)
class _Perform:
    """The `perform` method of a class job, which sets the tenant when a test calls it directly."""

    function: Callable[..., Any]

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self.function
        method = MethodType(self.function, instance)
        return method if running_handler.get() is not None else partial(call_directly, method)


def _target(
    cls: type[Job[P, R, Any]], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
) -> Dispatchable[P, R]:
    definition = get_class_definition(cls)
    if definition.constructor is None and not args and not kwargs:
        return Dispatchable(definition)
    constructor = definition.constructor or ParametersPayload((), what="constructor_args")  # which refuses any
    return Dispatchable(definition, constructor_args=constructor.bind(*args, **(kwargs or {}))[0])


def _make_constructor(cls: type[Job[Any, Any, Any]]) -> None:
    if "__init__" in cls.__dict__:
        raise InvalidOption(
            "write no __init__: constructor arguments are annotated attributes, as in locale: str = 'en'"
        )
    try:
        dataclasses.dataclass(kw_only=True, eq=False, repr=False)(cls)
    except (TypeError, ValueError) as failure:
        raise InvalidOption(str(failure)) from None
    taken = sorted(field.name for field in _fields_of(cls) if field.name in _RESERVED)
    if taken:
        raise InvalidOption(
            f"{taken[0]!r} belongs to the job and cannot be a constructor argument: "
            f"write `{taken[0]} = ...` without an annotation, or rename the argument"
        )


def _define_class(cls: type[Job[Any, Any, Any]], names: Mapping[str, Any]) -> None:
    payload, result, *_ = (*get_type_arguments(cls, Job), None, None)
    if not is_payload(payload):
        raise InvalidOption(
            "declare payload and result, as in class X(Job[Payload, Result]); Payload is a pydantic model"
        )
    _check_perform(cls)
    parameters = [_parameter(cls, field, names) for field in _fields_of(cls) if field.init]
    limit = LIMITS.constructor_args
    constructor = ParametersPayload(parameters, what="constructor_args", limit=limit) if parameters else None
    definition = define(
        ClassDefinition,
        check_job_name(cls.name),
        payload=ModelPayload(payload),
        result=result,
        script=f"{cls.__module__}:{cls.__qualname__}",
        options=_options_of(cls),
        constructor=constructor,
        cls=cls,
        is_async=inspect.iscoroutinefunction(cls.perform),
    )
    type.__setattr__(cls, "_own_definition", definition)


def _options_of(cls: type[Job[Any, Any, Any]]) -> dict[str, Any]:
    """The options of the class and its bases. `retries` replaces an inherited `retry`, and the other way round."""
    options = {name: getattr(cls, name) for name in JOB_CHECKS if hasattr(cls, name)}
    # These belong to one job: subclasses do not inherit them.
    options |= {"aliases": cls.__dict__.get("aliases", ()), "title": cls.__dict__.get("title")}
    for owner in cls.__mro__[: cls.__mro__.index(Job)]:
        given = {name for name in ("retry", "retries", "retry_delay") if owner.__dict__.get(name) is not None}
        if given == {"retry"}:
            return options | {"retries": None, "retry_delay": None}
        if given:
            return options if "retry" in given else options | {"retry": None}
    return options


def _check_perform(cls: type[Job[Any, Any, Any]]) -> None:
    perform = inspect.getattr_static(cls, "perform")
    if isinstance(perform, _Perform):
        perform = perform.function
    if perform is Job.__dict__["perform"] or not inspect.isfunction(perform):
        raise InvalidOption("it needs a method `perform(self, payload, ctx)`, written with async def or def")
    if inspect.isasyncgenfunction(perform) or inspect.isgeneratorfunction(perform):
        raise InvalidOption("perform returns one result: it cannot be a generator (no yield)")
    try:
        get_signature(perform).bind("self", "payload", "ctx")
    except TypeError:
        raise InvalidOption("perform must take exactly two arguments: (payload, ctx)") from None


def _fields_of(cls: type[Any]) -> tuple[dataclasses.Field[Any], ...]:
    return dataclasses.fields(cls)


def _parameter(cls: type[Any], field: dataclasses.Field[Any], names: Mapping[str, Any]) -> Parameter:
    owner = next(base for base in cls.__mro__ if field.name in get_annotations(base))
    try:
        annotation = resolve(field.type, vars(sys.modules[owner.__module__]), names)
    except NameError as unknown:
        raise unknown_type(repr(field.name), unknown) from None
    default: Any = Parameter.empty
    if field.default is not dataclasses.MISSING:
        default = field.default
    elif field.default_factory is not dataclasses.MISSING:
        default = field.default_factory()
    return Parameter(field.name, Parameter.KEYWORD_ONLY, default=default, annotation=annotation)
