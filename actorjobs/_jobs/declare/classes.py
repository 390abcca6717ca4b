"""Class-based jobs, with constructor arguments, inherited options, and custom backoff."""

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
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, Literal, NoReturn, ParamSpec, cast, dataclass_transform

from pydantic import BaseModel
from typing_extensions import TypeVar, Unpack

from actorjobs._codec import LIMITS
from actorjobs._jobs.declare.attributes import check_attributes
from actorjobs._jobs.declare.direct_calls import call_directly
from actorjobs._jobs.declare.signature import (
    get_type_arguments,
    is_payload,
    resolve,
    takes_durable_context,
    unknown_type_error,
)
from actorjobs._jobs.definition import Definition, define, prefix_errors
from actorjobs._jobs.dispatch.hints import add_dispatch_hints
from actorjobs._jobs.dispatch.request import (
    ChainLink,
    Dispatchable,
    DispatchRequest,
    RunHandle,
    build_request,
    with_queue,
)
from actorjobs._jobs.dispatch.routing import running_handler
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.options.chunks import Chunk
from actorjobs._jobs.options.foreign import SCHEDULE_HINT
from actorjobs._jobs.options.isolation import Isolation
from actorjobs._jobs.options.limits import Limit
from actorjobs._jobs.options.spec import (
    DEFAULT_QUEUE,
    JOB_CHECKS,
    TIME_LIMITS,
    EnvelopeOptions,
    OnLeaseLoss,
    Options,
    check_job_name,
)
from actorjobs._jobs.options.unique import Unique
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload
from actorjobs._model.durable import RunKey
from actorjobs._model.retry import Retry
from actorjobs._model.run import Envelope
from actorjobs._model.tracestate import Relation
from actorjobs._support.annotations import get_annotations, get_signature
from actorjobs._support.clock import Duration, seconds
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._jobs.durable.context import DurableContext

P = TypeVar("P", bound=BaseModel)
R = TypeVar("R")
C = TypeVar("C", default=None)
Fields = ParamSpec("Fields")
P2 = TypeVar("P2", bound=BaseModel)
R2 = TypeVar("R2")

MYPY: Final = False
_LOGGER = logging.getLogger("actorjobs.job")


class _DefinitionAttribute:
    """A descriptor for `Job._definition` that hides the attribute on abstract classes."""

    def __get__(self, instance: object, owner: type[Job[Any, Any, Any]]) -> Definition:
        try:
            return get_class_definition(owner)
        except InvalidOption as error:
            raise AttributeError(str(error)) from None


@dataclass_transform(kw_only_default=True, field_specifiers=(dataclasses.field,))
class Job(Generic[P, R, C]):
    """The base class for class-based jobs.

    Subclass `Job[Payload, Result, App]`, set `name`, and implement `perform`. `Payload`
    is a Pydantic model, `Result` is the return type of `perform`, and the optional
    `App` is the type of `ctx.app`. Every attempt creates a new instance.

    Set any of the `JobOptions` as class attributes without annotations. Annotated
    attributes are constructor arguments, which are passed to `build` and stored with
    the run. Do not define `__init__`.

    A subclass without a `name` is abstract. Use an abstract class to share options, all
    of which are inherited except `routing_keys` and `title`. An invalid subclass raises
    `InvalidOption` when it is defined. That includes a misspelled option or hook, and
    one from another job library, such as `max_retries` or `on_success`. Annotated,
    uppercase, and underscored attributes are exempt from that check.

    Attributes:
        name: The job name. The naming rules of `@job` apply.
        chunk: Settings for performing many runs per call. With a `Chunk`, implement
            `perform_chunk` instead of `perform`.

    Example:
        ```python
        class BuildReport(aj.Job[ReportRef, Report]):
            name = "reports:build"
            retries = 3
            locale: str = "en"  # A constructor argument.

            async def perform(self, payload: ReportRef, ctx: aj.JobContext) -> Report:
                return await render(payload.id, self.locale)


        run = await BuildReport.build(locale="de").dispatch(ReportRef(id=7))
        ```
    """

    name: ClassVar[str]
    # These are declared for editors and type checkers. `JobOptions` is the source of truth.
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
    routing_keys: ClassVar[Sequence[str]] = ()
    title: ClassVar[str | None] = None
    display_fields: ClassVar[Sequence[str]] = ()
    encrypt: ClassVar[bool] = True
    plaintext_fields: ClassVar[Sequence[str]] = ()
    version: ClassVar[int] = 1
    messages: ClassVar[Mapping[str, Any] | None] = None
    deadline: ClassVar[Duration | None] = None
    max_size: ClassVar[int] = LIMITS.payload
    isolation: ClassVar[Isolation | None] = None
    on_lease_loss: ClassVar[OnLeaseLoss | None] = None
    limits: ClassVar[Limit | Sequence[Limit] | None] = None
    chunk: ClassVar[Chunk | None] = None
    on_failure: ClassVar[Any] = None
    _definition: ClassVar[Definition] = cast("Definition", _DefinitionAttribute())

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Validate the subclass and create its definition."""
        with prefix_errors(cls.__name__):
            if "cron" in kwargs:
                raise InvalidOption(f"Unknown option 'cron'. {SCHEDULE_HINT}")
        super().__init_subclass__(**kwargs)
        caller = inspect.currentframe()
        local_names = caller.f_back.f_locals if caller and caller.f_back else {}
        with prefix_errors(cls.__name__):
            _make_constructor(cls)
            check_attributes(cls, Job)
            if "name" in cls.__dict__:
                _define_class(cls, local_names)
        for method in ("perform", "perform_chunk"):
            if inspect.isfunction(cls.__dict__.get(method)):
                setattr(cls, method, _Perform(cls.__dict__[method]))

    if MYPY:  # mypy checks an override against every base class, so this must allow for `DurableJob`.

        def perform(self, payload: P, ctx: DurableContext[C], /) -> R | Coroutine[Any, Any, R]:  # pyright: ignore[reportRedeclaration]
            raise NotImplementedError

    else:

        def perform(self, payload: P, ctx: JobContext[C], /) -> R | Coroutine[Any, Any, R]:
            """Perform one attempt of a run. Every concrete job must implement this method.

            An `async def` method runs on the event loop, and a `def` method runs in a
            thread. An exception fails the attempt, and the retry policy decides what
            happens next. Raise `Snooze`, `RetryLater`, `Fail`, or `Cancel` to choose
            the outcome yourself.

            Args:
                payload: The validated payload.
                ctx: The context of the attempt.

            Returns:
                The run's result, which is stored as JSON (up to `max_size`).
            """
            raise NotImplementedError(f"{type(self).__name__} does not implement perform().")

    def perform_chunk(
        self, payloads: list[P], ctx: JobContext[C], /
    ) -> Sequence[R | Exception] | Coroutine[Any, Any, Sequence[R | Exception] | None] | None:
        """Perform many runs in one call. A job that sets `chunk` must implement this method.

        Args:
            payloads: The validated payload of each run.
            ctx: The context of the call. `ctx.chunk` has the context of each run.

        Returns:
            `None`, or a list with a result or an exception for each payload.
        """
        raise NotImplementedError(f"{type(self).__name__} does not implement perform_chunk().")

    def backoff(self, failures: int, error: BaseException) -> Duration | None:
        """Compute the delay before the next attempt. Override this for custom backoff.

        If the method raises or returns an invalid delay, a warning is logged and the
        retry policy's backoff applies.

        Args:
            failures: The number of failures so far, including this one (at least 1).
                A manual retry resets it.
            error: The exception that `perform` raised.

        Returns:
            The delay in seconds or as a `timedelta`, up to 365 days, or `None` to use
            the retry policy's backoff.
        """
        return None

    @classmethod
    def upcast(cls, payload: Any, version: int) -> Any:
        """Migrate an older payload. Override this when you increase `version`.

        Args:
            payload: The stored payload as a JSON value.
            version: The version that the payload was stored with.

        Returns:
            The JSON value in the current format. The default returns it unchanged.
        """
        return payload

    @classmethod  # pyright: ignore[reportArgumentType] - pyright does not see that `cls` takes its fields
    def build(
        cls: Callable[Fields, Job[P2, R2, Any]], *args: Fields.args, **kwargs: Fields.kwargs
    ) -> Dispatchable[P2, R2]:
        """Bind constructor arguments, which are stored with each run.

        Args:
            *args: Not supported, because constructor arguments are keyword-only.
            **kwargs: Values for the class's annotated attributes.

        Returns:
            The job with these arguments bound, ready to dispatch.

        Raises:
            PayloadInvalid: An argument is missing, unknown, or of the wrong type.
            InvalidOption: The class is abstract.
        """
        return _dispatchable(cast("type[Job[P2, R2, Any]]", cls), args, kwargs)

    @classmethod
    def _request(cls, payload: P, **options: Unpack[Options]) -> DispatchRequest[R]:
        return build_request(_dispatchable(cls), payload, **options)

    @classmethod
    def envelope(cls, payload: P, **options: Unpack[EnvelopeOptions]) -> Envelope:
        """Build a validated run without dispatching it.

        The envelope has a fixed run ID, so dispatching it twice creates only one run.

        Args:
            payload: An instance of the job's payload model.
            **options: Any of the `EnvelopeOptions`.

        Returns:
            An envelope for `Runtime.dispatch`, `Runtime.dispatch_many`, or a batch.

        Raises:
            PayloadInvalid: The payload does not match the job's type or exceeds its
                `max_size`.
            InvalidOption: An option is unknown or invalid.
        """
        return _dispatchable(cls).envelope(payload, **options)

    @classmethod
    def envelopes(cls, payloads: Iterable[P], **options: Unpack[EnvelopeOptions]) -> Sequence[Envelope]:
        """Build many validated runs that share the same options.

        This is much faster than calling `envelope` in a loop.

        Args:
            payloads: One payload per run.
            **options: Any of the `EnvelopeOptions`.

        Returns:
            The envelopes in order, for `dispatch_many`.

        Raises:
            PayloadInvalid: A payload is invalid. The message includes its index.
            InvalidOption: An option is invalid, or `payloads` is a single payload.
        """
        return _dispatchable(cls).envelopes(payloads, **options)

    @classmethod
    def schedule(cls, payload: P, **options: Unpack[EnvelopeOptions]) -> Envelope:
        """Build a validated run without dispatching it. An alias of `envelope`."""
        return cls.envelope(payload, **options)

    @classmethod
    async def dispatch(cls, payload: P, **options: Unpack[Options]) -> RunHandle[R]:
        """Create a run and return once it is stored.

        If the call is canceled or the database connection fails, the run may or may not
        exist. Pass an `idempotency_key` to make the dispatch safe to repeat.

        Args:
            payload: An instance of the job's payload model.
            **options: Any of the `Options`, such as `delay`, `priority`,
                `idempotency_key`, and `tx`.

        Returns:
            The handle of the new run, or of an existing run if the dispatch is a
            duplicate.

        Raises:
            PayloadInvalid: The payload does not match the job's type or exceeds its
                `max_size`.
            InvalidOption: An option is unknown or invalid.
            NoRuntime: No runtime is open.
            AmbiguousRuntime: Several runtimes are open, and the job is not registered
                with exactly one of them.
            UnknownQueue: The runtime has no such queue.
            IdempotencyConflict: The idempotency key was used with a different payload.
            DuplicateRun: A duplicate exists, and the `Unique` rule has
                `on_conflict="raise"`.
            PolicyDenied: The policy rejected the dispatch.
            StoreUnavailable: The database is unavailable. Check `may_have_committed` on
                the error.
            TransactionRolledBack: The database rolled back `tx`.
        """
        return await _dispatchable(cls).dispatch(payload, **options)

    @classmethod
    async def dispatch_to(cls, queue: str, payload: P, /, **options: Unpack[Options]) -> RunHandle[R]:
        """Create a run in a specific queue.

        In all other respects, this behaves like `dispatch`.

        Args:
            queue: The queue to use instead of the job's queue.
            payload: An instance of the job's payload model.
            **options: Any of the `Options` except `queue`.

        Returns:
            The handle of the run.

        Raises:
            InvalidOption: An option is invalid, or `options` includes `queue`.
            UnknownQueue: The runtime has no such queue.
        """
        return await cls.dispatch(payload, **with_queue(queue, options))

    @classmethod
    def dispatch_sync(cls, payload: P, **options: Unpack[Options]) -> RunHandle[R]:
        """Create a run from synchronous code.

        In all other respects, this behaves like `dispatch`.

        The call blocks, so it raises an error if it is made from the runtime's event
        loop.

        Args:
            payload: An instance of the job's payload model.
            **options: Any of the `Options`.

        Returns:
            The handle of the run.
        """
        return _dispatchable(cls).dispatch_sync(payload, **options)

    @classmethod
    def step(cls, payload: P | None = None, /, **fields: Any) -> ChainLink[R]:
        """Create a link for `chain`.

        Args:
            payload: A complete payload, in which case the previous result is ignored.
            **fields: Individual payload fields. Any fields that you omit are taken from
                the previous link's result.

        Returns:
            The chain link.

        Raises:
            InvalidOption: Both `payload` and `fields` were given.
            PayloadInvalid: A field is unknown or has the wrong type.
        """
        return _dispatchable(cls).step(payload, **fields)

    @classmethod
    def options(cls, **options: Unpack[Options]) -> Dispatchable[P, R]:
        """Preset dispatch options, without changing the original job.

        Args:
            **options: Any of the `Options`. They override the job's options and earlier
                presets, and can be overridden by a later call. `None` means "not given",
                so `timeout=None` does not remove a timeout.

        Returns:
            A job that applies these options to every dispatch.

        Raises:
            InvalidOption: An option is unknown or invalid.
        """
        return _dispatchable(cls).options(**options)

    @classmethod
    def handle(cls, run_id: str) -> RunHandle[R]:
        """Return a typed handle for an existing run.

        Args:
            run_id: The ID of a run of this job. The run's existence is not checked.

        Returns:
            A handle that decodes the result as this job's result type.
        """
        return Dispatchable[P, R](get_class_definition(cls)).handle(run_id)

    @classmethod
    def key(cls, key: str) -> RunKey:
        """Return the address of the run that has, or will have, an idempotency key.

        Args:
            key: The `idempotency_key` of the dispatch, from 1 to 255 characters.

        Returns:
            An address for `Runs.send`. The run's existence is not checked.

        Raises:
            InvalidOption: `key` is invalid.
        """
        return Dispatchable[P, R](get_class_definition(cls)).key(key)


_RESERVED_OPTIONS: Final = {"name", *JOB_CHECKS} - {"delay"}  # `delay` is also a common name for a field.
_RESERVED: Final = frozenset(name for name in dir(Job) if not name.startswith("__")) | _RESERVED_OPTIONS


add_dispatch_hints(Job)  # After `_RESERVED`, so that subclasses can use these names.


class _DispatchMethod(classmethod):  # type: ignore[type-arg]  # pyright: ignore[reportMissingTypeArgument]
    """A class method that rejects an instance, whose constructor arguments it would ignore."""

    def __get__(self, instance: Any, owner: Any = None) -> Any:
        method: Any = super().__get__(instance, owner)  # pyright: ignore[reportUnknownMemberType]
        if instance is None or not dataclasses.fields(instance):
            return method

        def reject(*_args: Any, **_kwargs: Any) -> NoReturn:
            job = type(instance).__name__
            raise InvalidOption(
                f"Expected {method.__name__}() to be called on the class, got an instance of {job}. "
                f"To pass constructor arguments, use {job}.build(...) instead of {job}(...)."
            )

        return reject


for _name in ("dispatch", "dispatch_sync", "dispatch_to", "envelope", "envelopes", "options", "schedule", "step"):
    setattr(Job, _name, _DispatchMethod(Job.__dict__[_name].__func__))


def get_class_definition(cls: type[Job[Any, Any, Any]]) -> Definition:
    """Return a job class's definition, or raise `InvalidOption` if it is abstract."""
    definition: Definition | None = cls.__dict__.get("_own_definition")
    if definition is None:
        raise InvalidOption(f"{cls.__name__} is abstract. Give it a name, as in name = 'reports:build'.")
    return definition


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ClassDefinition(Definition):
    """The definition of a class-based job. Every call creates a new instance."""

    cls: type[Job[Any, Any, Any]]

    @property
    def handler(self) -> Callable[..., Any]:
        return self.cls.perform if self.chunk is None else self.cls.perform_chunk

    def invoke(self, bound: Any, constructor_args_json: str | None, ctx: JobContext[Any]) -> Any:
        job: Any = self.cls(**self.constructor_args(constructor_args_json))
        return job.perform(bound, ctx) if self.chunk is None else job.perform_chunk(bound, ctx)

    def backoff_override(self, failures: int, error: BaseException, constructor_args_json: str | None) -> float | None:
        """Call the job's `backoff`. If that fails, log a warning and return `None`."""
        if inspect.getattr_static(self.cls, "backoff") is Job.__dict__["backoff"]:
            return None
        try:
            delay = self.cls(**self.constructor_args(constructor_args_json)).backoff(failures, error)
            return None if delay is None else seconds(delay, "the result of backoff()")
        except Exception:  # A bug in the user's backoff() must not prevent the retry.
            _LOGGER.warning("backoff() of job %r failed; using its retry policy", self.cls.name, exc_info=True)
            return None


@dataclass(frozen=True, slots=True)
class _Perform:
    """A descriptor for `perform` that sets the tenant when a test calls it directly."""

    function: Callable[..., Any]

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self.function
        method = MethodType(self.function, instance)
        if running_handler.get() is not None:
            return method
        return partial(call_directly, getattr(instance, "_definition", None), method)


def _dispatchable(
    cls: type[Job[P, R, Any]], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
) -> Dispatchable[P, R]:
    definition = get_class_definition(cls)
    if definition.constructor is None and not args and not kwargs:
        return Dispatchable(definition)
    # The empty schema rejects any argument with the usual error.
    constructor = definition.constructor or ParametersPayload((), what="constructor_args")
    values = dict(kwargs or {})
    for field in _get_fields(cls):
        if field.init and field.name not in values and field.default_factory is not dataclasses.MISSING:
            values[field.name] = field.default_factory()
    return Dispatchable(definition, constructor_args=constructor.bind(*args, **values).value)


def _make_constructor(cls: type[Job[Any, Any, Any]]) -> None:
    if "__init__" in cls.__dict__:
        raise InvalidOption(
            "A job class cannot define __init__. Declare constructor arguments as annotated attributes, "
            "as in locale: str = 'en'."
        )
    try:
        dataclasses.dataclass(kw_only=True, eq=False, repr=False)(cls)
    except (TypeError, ValueError) as error:
        raise InvalidOption(str(error)) from None
    reserved = sorted(field.name for field in _get_fields(cls) if field.name in _RESERVED)
    if reserved:
        raise InvalidOption(
            f"{reserved[0]!r} is reserved by Job and cannot be a constructor argument. "
            f"Write `{reserved[0]} = ...` without an annotation, or rename the argument."
        )


def _define_class(cls: type[Job[Any, Any, Any]], local_names: Mapping[str, Any]) -> None:
    payload, result, *_ = (*get_type_arguments(cls, Job), None, None)
    if not is_payload(payload):
        raise InvalidOption(
            "Declare the payload and result types, as in class X(Job[Payload, Result]), "
            "where Payload is a Pydantic model."
        )
    perform = _get_perform(cls)
    parameters = [_to_parameter(cls, field, local_names) for field in _get_fields(cls) if field.init]
    limit = LIMITS.constructor_args
    constructor = ParametersPayload(parameters, what="constructor_args", limit=limit) if parameters else None
    definition = define(
        ClassDefinition,
        check_job_name(cls.name),
        payload=ModelPayload(payload),
        result=result,
        script=f"{cls.__module__}:{cls.__qualname__}",
        members=[perform, *vars(cls).values()],
        options=_collect_options(cls),
        constructor=constructor,
        cls=cls,
        chunk=cls.chunk,
        is_async=inspect.iscoroutinefunction(perform),
        is_durable=issubclass(cls, DurableJob) or takes_durable_context(perform, local_names),
    )
    type.__setattr__(cls, "_own_definition", definition)


def _collect_options(cls: type[Job[Any, Any, Any]]) -> dict[str, Any]:
    """Collect the options of a class and its bases."""
    options = {name: getattr(cls, name) for name in JOB_CHECKS if hasattr(cls, name)}
    delay = options.get("delay")
    if callable(delay) or hasattr(delay, "__get__") or any(field.name == "delay" for field in _get_fields(cls)):
        options.pop("delay", None)  # A method, a property, or a constructor argument may have this common name.
    for name in TIME_LIMITS:
        if not any(name in vars(owner) for owner in cls.__mro__ if owner is not Job):
            del options[name]  # Only an explicit `None` turns off the runtime's default.
    # Routing keys and the title identify a single job, so subclasses do not inherit them.
    options |= {"routing_keys": cls.__dict__.get("routing_keys", ()), "title": cls.__dict__.get("title")}
    # `retries` and `retry_delay` replace an inherited `retry`, and `retry` replaces both if they are inherited.
    for owner in cls.__mro__[: cls.__mro__.index(Job)]:
        retry_options = {name for name in ("retry", "retries", "retry_delay") if owner.__dict__.get(name) is not None}
        if retry_options == {"retry"}:
            return options | {"retries": None, "retry_delay": None}
        if retry_options:
            return options if "retry" in retry_options else options | {"retry": None}
    return options


def _get_perform(cls: type[Job[Any, Any, Any]]) -> Callable[..., Any]:
    """Validate and return the method that performs the class's runs."""
    name, payload = ("perform", "payload") if cls.chunk is None else ("perform_chunk", "payloads")
    perform = inspect.getattr_static(cls, name)
    if isinstance(perform, _Perform):
        perform = perform.function
    if perform is Job.__dict__[name] or not inspect.isfunction(perform):
        raise InvalidOption(f"This job class must define `{name}(self, {payload}, ctx)` with def or async def.")
    if inspect.isasyncgenfunction(perform) or inspect.isgeneratorfunction(perform):
        raise InvalidOption(f"{name}() must return a single result and cannot be a generator. Remove the yield.")
    try:
        get_signature(perform).bind("self", "payload", "ctx")
    except TypeError:
        raise InvalidOption(f"{name}() must take exactly two arguments, ({payload}, ctx).") from None
    return perform


def _get_fields(cls: type[Any]) -> tuple[dataclasses.Field[Any], ...]:
    return dataclasses.fields(cls)


def _to_parameter(cls: type[Any], field: dataclasses.Field[Any], local_names: Mapping[str, Any]) -> Parameter:
    owner = next(base for base in cls.__mro__ if field.name in get_annotations(base))
    try:
        annotation = resolve(field.type, vars(sys.modules[owner.__module__]), local_names)
    except NameError as error:
        raise unknown_type_error(repr(field.name), error) from None
    default: Any = Parameter.empty
    if field.default is not dataclasses.MISSING:
        default = field.default
    elif field.default_factory is not dataclasses.MISSING:
        default = field.default_factory()
    return Parameter(field.name, Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


class DurableJob(Job[P, R, C]):
    """The base class for class-based jobs with durable steps.

    It is a `Job` whose `perform` method receives a `DurableContext`.

    Example:
        ```python
        class Fulfill(aj.DurableJob[Order, None]):
            name = "orders:fulfill"

            async def perform(self, order: Order, ctx: aj.DurableContext) -> None:
                await ctx.step("charge", charge, order)
        ```
    """

    if TYPE_CHECKING:

        def perform(self, payload: P, ctx: DurableContext[C], /) -> R | Coroutine[Any, Any, R]:  # pyright: ignore[reportIncompatibleMethodOverride]
            """Perform one attempt of a run. See `Job.perform`."""
            ...
