"""Tests for class jobs: constructor arguments, inheritance, backoff and validation."""

from __future__ import annotations

import dataclasses
import enum
import logging
import math
import sys
from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from types import ModuleType
from typing import Any, ClassVar, Generic, TypeVar, get_args, get_type_hints
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, RootModel
from typing_extensions import TypeAliasType

from actorjobs._jobs.declare.classes import Job
from actorjobs._jobs.declare.discovery import find_definitions, get_definition
from actorjobs._jobs.declare.function import job
from actorjobs._jobs.declare.ref import JobRef
from actorjobs._jobs.dispatch.request import Dispatchable
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.options.chunks import Chunk
from actorjobs._jobs.options.spec import JOB_CHECKS, JobOptions
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.encoded import Encoded, EncodedPayload
from actorjobs._model.retry import Fixed, Retry
from actorjobs.errors import InvalidOption, PayloadInvalid, ResultInvalid
from actorjobs.testing import fake_context

SECRET = "s3cr3t-hunter2"


class Services:
    pass


class ReportRef(BaseModel):
    id: int


class Report(BaseModel):
    text: str


class BuildReport(Job[ReportRef, Report, Services]):
    """Build it."""

    name = "reports:build"
    queue = "reports"
    retries = 1
    retry_delay = 5
    timeout = timedelta(minutes=1)
    tags = ["report"]  # noqa: RUF012 - as a user writes it
    routing_keys = ["reports:make"]  # noqa: RUF012
    title = "report"
    display_fields = ("id",)

    locale: str = "en"
    pages: list[int] = dataclasses.field(default_factory=list[int])

    async def perform(self, payload: ReportRef, ctx: JobContext[Services]) -> Report:
        return Report(text=f"{payload.id} {self.locale} {self.pages}")


class Plain(Job[ReportRef, None]):
    name = "plain:job"

    def perform(self, payload: ReportRef, ctx: JobContext) -> None: ...


P = TypeVar("P", bound=BaseModel)
R = TypeVar("R")


class ApplicationJob(Job[P, R, Services], Generic[P, R]):
    """An application's base class, which is abstract because it has no name."""

    retry = Retry(7, Fixed(2))
    queue = "app"
    expires_in = 60
    region: str = "eu"


class Inherited(ApplicationJob[ReportRef, Report]):
    name = "app:inherited"
    city: str

    async def perform(self, payload: ReportRef, ctx: JobContext[Services]) -> Report:
        return Report(text=self.region + self.city)


class Overriding(ApplicationJob[ReportRef, Report]):
    name = "app:overriding"
    retries = 0
    queue = "own"
    expires_in = None

    async def perform(self, payload: ReportRef, ctx: JobContext[Services]) -> Report:
        return Report(text=self.region)


def fake() -> JobContext[Services]:
    return fake_context(app=Services())


# --- definitions -----------------------------------------------------------------------------------------------------


def test_definition_reflects_class_attributes() -> None:
    definition = BuildReport._definition
    assert (definition.name, definition.queue, definition.routing_keys) == (
        "reports:build",
        "reports",
        ("reports:make",),
    )
    assert definition.retry == Retry(2, Fixed(5))
    assert (definition.timeout, definition.declared["tags"]) == (60, ("report",))
    assert definition.script == f"{__name__}:BuildReport"
    assert definition.is_async
    assert not Plain._definition.is_async
    assert get_definition(BuildReport) is definition


def test_defaults_of_an_abstract_base_are_shared() -> None:
    definition = Inherited._definition
    assert (definition.queue, definition.declared["expires_in"], definition.retry) == ("app", 60, Retry(7, Fixed(2)))
    assert definition.decode_payload(EncodedPayload('{"id": 1}')) == ReportRef(id=1)
    assert definition.decode_result(Encoded('{"text": "x"}')) == Report(text="x")


def test_subclass_attributes_override_the_base() -> None:
    definition = Overriding._definition
    assert (definition.queue, definition.retry) == ("own", Retry(1))
    assert definition.declared["expires_in"] is None


def test_retries_and_retry_delay_combine_across_base_classes() -> None:
    class Base(Job[P, R], Generic[P, R]):
        retry_delay = 3

    class Concrete(Base[ReportRef, None]):
        name = "a:b"
        retries = 4

        def perform(self, payload: ReportRef, ctx: JobContext) -> None: ...

    assert Concrete._definition.retry == Retry(5, Fixed(3))


def test_rejects_retry_with_retries_even_if_the_base_sets_retry() -> None:
    with pytest.raises(InvalidOption, match="Use one form or the other"):
        make({"retry": Retry(2), "retries": 1}, ApplicationJob[ReportRef, None])


def test_generic_parameters_resolve_through_several_base_classes() -> None:
    T = TypeVar("T")

    class Page(BaseModel, Generic[T]):
        item: T

    class One(Job[Page[T], T], Generic[T]):
        pass

    class Two(One[T], Generic[T]):
        pass

    class Concrete(Two[int]):
        name = "a:b"

        def perform(self, payload: Page[int], ctx: JobContext) -> int:
            return payload.item

    assert Concrete._definition.decode_payload(EncodedPayload('{"item": "5"}')).item == 5
    with pytest.raises(PayloadInvalid):
        Concrete._definition.decode_payload(EncodedPayload('{"item": "x"}'))
    with pytest.raises(ResultInvalid):
        Concrete._definition.encode_result("x")


def test_abstract_job_cannot_be_used() -> None:
    for action in (
        lambda: get_definition(ApplicationJob),
        lambda: ApplicationJob.envelope(ReportRef(id=1)),
        lambda: ApplicationJob.build(),
        lambda: ApplicationJob.handle("x"),
        lambda: ApplicationJob.options(delay=1),
    ):
        with pytest.raises(InvalidOption, match=r"ApplicationJob is abstract\. Give it a name"):
            action()
    assert not hasattr(ApplicationJob, "_definition")


def test_a_subclass_of_a_concrete_job_needs_a_name_of_its_own() -> None:
    class Child(BuildReport):
        pass

    with pytest.raises(InvalidOption, match="Child is abstract"):
        get_definition(Child)

    class Named(BuildReport):
        name = "reports:child"
        zone: str = "a"

    assert Named._definition.name == "reports:child"
    assert (Named._definition.routing_keys, Named._definition.title) == ((), None), (
        "routing_keys and title are not inherited"
    )
    assert (BuildReport._definition.title, Named._definition.display_fields) == ("report", ("id",))
    assert Named.envelope(ReportRef(id=1)).constructor_args == {"locale": "en", "pages": [], "zone": "a"}
    assert BuildReport._definition.name == "reports:build"


def test_discovery_skips_abstract_jobs() -> None:
    definitions = find_definitions(sys.modules[__name__])
    assert [definition.name for definition in definitions] == [
        "reports:build",
        "plain:job",
        "app:inherited",
        "app:overriding",
        "backoff:job",
        "articles:publish",
    ]


def test_a_reference_cannot_be_registered() -> None:
    with pytest.raises(InvalidOption, match="Register the job itself"):
        get_definition(JobRef("a:b", ReportRef, None))


# --- constructor arguments -------------------------------------------------------------------------------------------


def test_constructor_arguments_are_kept_on_the_run_with_defaults() -> None:
    assert BuildReport.build(locale="de").envelope(ReportRef(id=1)).constructor_args == {"locale": "de", "pages": []}
    assert BuildReport.envelope(ReportRef(id=1)).constructor_args == {"locale": "en", "pages": []}
    assert Plain.envelope(ReportRef(id=1)).constructor_args == {}
    assert Plain.build().envelope(ReportRef(id=1)).constructor_args == {}
    assert isinstance(BuildReport.build(), Dispatchable)
    assert BuildReport.build(locale="de").options(delay=1).envelope(ReportRef(id=1)).constructor_args["locale"] == "de"


async def test_the_worker_constructs_the_job_from_stored_arguments() -> None:
    definition = BuildReport._definition
    bound = definition.decode_payload(EncodedPayload('{"id": 1}'), '{"locale": "de", "pages": [2]}')
    assert await definition.invoke(bound, '{"locale": "de", "pages": [2]}', fake()) == Report(text="1 de [2]")
    assert await definition.invoke(bound, None, fake()) == Report(text="1 en []")
    bound = Inherited._definition.decode_payload(EncodedPayload('{"id": 1}'), '{"city": "Ulm"}')
    assert await Inherited._definition.invoke(bound, '{"city": "Ulm"}', fake()) == Report(text="euUlm")


def test_job_class_can_be_instantiated_directly() -> None:
    assert BuildReport(locale="fr").locale == "fr"
    assert BuildReport().pages is not BuildReport().pages
    with pytest.raises(TypeError):
        BuildReport("fr")  # type: ignore[misc]


@pytest.mark.parametrize("method", ["dispatch", "dispatch_sync", "envelope", "options", "step"])
def test_dispatching_an_instance_is_rejected(method: str) -> None:
    with pytest.raises(InvalidOption, match=r"use BuildReport\.build"):
        getattr(BuildReport(locale="fr"), method)(ReportRef(id=1))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"local": SECRET}, "constructor_args: got an unexpected keyword argument 'local'"),
        ({"locale": 5}, "constructor_args.locale: Input should be a valid string"),
        ({"pages": [SECRET]}, "constructor_args.pages[0]: Input should be a valid integer"),
        ({"pages": SECRET}, "constructor_args.pages: Input should be a valid list"),
        ({"locale": SECRET + "\x00"}, "constructor_args.locale contains a NUL"),
        ({"locale": SECRET * 1_200}, "at most 16,384 bytes"),
    ],
)
def test_rejects_invalid_constructor_arguments(arguments: Any, message: str) -> None:
    with pytest.raises(PayloadInvalid) as raised:
        BuildReport.build(**arguments)
    assert message in str(raised.value)
    assert SECRET not in str(raised.value)


def test_a_required_constructor_argument_must_be_given() -> None:
    with pytest.raises(PayloadInvalid, match="constructor_args: missing a required argument: 'city'"):
        Inherited.envelope(ReportRef(id=1))
    with pytest.raises(PayloadInvalid, match="constructor_args"):
        Plain.build(x=1)  # type: ignore[call-arg]


@pytest.mark.parametrize("stored", [f'{{"locale": ["{SECRET}"]}}', f'{{"local": "{SECRET}"}}', "[]", "{", '"x"'])
def test_stored_constructor_arguments_are_validated_again(stored: str) -> None:
    with pytest.raises(PayloadInvalid, match=r"^constructor_args") as raised:
        BuildReport._definition.decode_payload(EncodedPayload('{"id": 1}'), stored)
    assert SECRET not in str(raised.value)
    with pytest.raises(PayloadInvalid, match=r"^constructor_args"):
        BuildReport._definition.invoke(ReportRef(id=1), stored, fake())


def test_rejects_arguments_for_a_job_without_constructor_arguments() -> None:
    Plain._definition.decode_payload(EncodedPayload('{"id": 1}'), "{}")
    with pytest.raises(PayloadInvalid, match="takes no constructor arguments"):
        Plain._definition.decode_payload(EncodedPayload('{"id": 1}'), '{"a": 1}')


def test_constructor_annotation_resolves_in_its_defining_module() -> None:
    elsewhere = ModuleType("elsewhere")
    source = """
from __future__ import annotations
import enum
from typing import Generic, TypeVar
from actorjobs._jobs.declare.classes import Job
P, R = TypeVar("P"), TypeVar("R")
class OnlyHere(enum.Enum):
    A = "a"
class Base(Job[P, R], Generic[P, R]):
    where: OnlyHere = OnlyHere.A
"""
    sys.modules["elsewhere"] = elsewhere
    try:
        exec(source, vars(elsewhere))

        class Concrete(elsewhere.Base[ReportRef, None]):  # type: ignore[name-defined,misc]
            name = "a:b"

            def perform(self, payload: ReportRef, ctx: JobContext) -> None: ...

    finally:
        del sys.modules["elsewhere"]
    assert Concrete.envelope(ReportRef(id=1)).constructor_args == {"where": "a"}


def test_types_of_the_enclosing_function_are_found() -> None:
    class Shade(enum.Enum):
        DARK = "dark"

    class Concrete(Job[ReportRef, None]):
        name = "a:b"
        shade: Shade = Shade.DARK

        def perform(self, payload: ReportRef, ctx: JobContext) -> None: ...

    assert Concrete.build(shade=Shade.DARK).envelope(ReportRef(id=1)).constructor_args == {"shade": "dark"}


def test_a_constructor_argument_may_be_called_order() -> None:
    definition = get_definition(make({"__annotations__": {"order": int}}))
    assert list(definition.constructor.fields) == ["order"]


def test_class_variable_is_not_a_constructor_argument() -> None:
    class WithConstant(Job[ReportRef, None]):
        name = "a:b"
        limit: ClassVar[int] = 5

        def perform(self, payload: ReportRef, ctx: JobContext) -> None: ...

    assert WithConstant.envelope(ReportRef(id=1)).constructor_args == {}


# --- backoff ---------------------------------------------------------------------------------------------------------


class CustomBackoff(Job[ReportRef, None]):
    name = "backoff:job"
    returns: Any = None

    def perform(self, payload: ReportRef, ctx: JobContext) -> None: ...

    def backoff(self, failures: int, error: BaseException) -> Any:
        if self.returns == "raise":
            raise RuntimeError("no")
        if self.returns == "failures":
            return 10 * failures
        if self.returns == "minute":
            return timedelta(minutes=1)
        return self.returns


@pytest.mark.parametrize(
    ("stored", "seconds"),
    [(None, None), ('{"returns": 2.5}', 2.5), ('{"returns": "failures"}', 30), ('{"returns": "minute"}', 60)],
)
def test_a_job_may_set_its_own_backoff(stored: str | None, seconds: float | None) -> None:
    assert CustomBackoff._definition.backoff_override(3, ValueError(), stored) == seconds


@pytest.mark.parametrize(
    "stored", ['{"returns": "raise"}', '{"returns": "x"}', '{"returns": -1}', '{"returns": true}', "["]
)
def test_failing_backoff_falls_back_to_the_retry_policy(stored: str, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, "actorjobs.job"):
        assert CustomBackoff._definition.backoff_override(1, ValueError(), stored) is None
    assert "backoff() of job 'backoff:job' failed" in caplog.text


def test_job_without_backoff_is_not_instantiated() -> None:
    assert BuildReport._definition.backoff_override(1, ValueError(), "corrupt") is None


# --- invalid job classes ---------------------------------------------------------------------------------------------


def make(body: dict[str, Any], base: Any = Job[ReportRef, None]) -> type:
    """Create a job class from `body`, with a default `name` and `perform`."""

    def perform(self: Any, payload: Any, ctx: Any) -> None: ...

    attributes = {"name": "a:b", "perform": perform, "__module__": __name__, **body}
    return __import__("types").new_class("X", (base,), {}, lambda namespace: namespace.update(attributes))


async def generating(self: Any, payload: Any, ctx: Any) -> AsyncIterator[int]:
    yield 1


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"name": "No Name"}, "A job name must"),
        ({"name": ""}, "A job name must"),
        ({"name": None}, "A job name must"),
        ({"name": 5}, "A job name must"),
        ({"perform": Job.perform}, "must define `perform"),
        ({"perform": None}, "must define `perform"),
        ({"perform": 5}, "must define `perform"),
        ({"perform": staticmethod(lambda payload, ctx: None)}, "must define `perform"),
        ({"perform": lambda self: None}, "must take exactly two"),
        ({"perform": lambda self, payload: None}, "must take exactly two"),
        ({"perform": lambda self, payload, ctx, more: None}, "must take exactly two"),
        ({"perform": generating}, "cannot be a generator"),
        ({"queue": "A B"}, "A queue name must"),
        ({"timeout": 0}, "timeout to be"),
        ({"timeout": math.nan}, "timeout to be"),
        ({"priority": 11}, "priority to be"),
        ({"priority": -1}, "priority to be"),
        ({"expires_in": 0}, "expires_in to be"),
        ({"retention": "x"}, "retention to be"),
        ({"tags": "abc"}, "tags must be a list"),
        ({"routing_keys": "a:b"}, "routing_keys must be a list"),
        ({"retry": 5}, "retry must be a Retry"),
        ({"retries": -1}, "retries to be"),
        ({"retry_delay": -1}, "retry_delay to be"),
        ({"retry": Retry(), "retries": 1}, "Use one form or the other"),
        ({"__init__": lambda self: None}, "cannot define __init__"),
        ({"__annotations__": {"queue": str}, "queue": "x"}, "'queue' is reserved by Job"),
        ({"__annotations__": {"name": str}}, "'name' is reserved by Job"),
        ({"__annotations__": {"dispatch": int}}, "'dispatch' is reserved by Job"),
        ({"__annotations__": {"items": list}, "items": []}, "mutable default"),
        ({"__annotations__": {"item": "Elsewhere"}}, "'item' uses 'Elsewhere'"),
        ({"__annotations__": {"item": Services}}, "Cannot serialize the type declared for constructor_args as JSON"),
        ({"__annotations__": {"item": int}, "item": "x"}, "The default of 'item'"),
    ],
)
def test_invalid_job_class_is_rejected_at_definition(body: Any, message: str) -> None:
    with pytest.raises(InvalidOption, match=f"^Invalid job 'X': .*{message}") as raised:
        make(body)
    assert raised.value.__cause__ is None


def test_priority_zero_is_not_treated_as_unset() -> None:
    assert get_definition(make({"priority": 0})).declared["priority"] == 0


@pytest.mark.parametrize("base", [Job, Job[int, None], Job[list[int], None], Job[P, None]])  # type: ignore[type-var]
def test_class_payload_must_be_a_model(base: Any) -> None:
    with pytest.raises(InvalidOption, match="Declare the payload and result"):
        make({}, base)


def test_a_root_model_is_a_payload() -> None:
    assert get_definition(make({}, Job[RootModel[list[int]], None])).payload.encode([1]).value == [1]


def test_a_result_must_be_storable() -> None:
    with pytest.raises(InvalidOption, match="Cannot serialize the type declared for result as JSON"):
        make({}, Job[ReportRef, Services])


def test_the_payload_may_be_a_type_alias() -> None:
    alias = TypeAliasType("alias", Report)

    class Alias(Job[alias, None]):  # type: ignore[type-var, valid-type]
        name = "test:alias"

        async def perform(self, payload: Report, ctx: JobContext) -> None: ...

    assert JobRef("test:alias", alias, None).name == Alias.name  # type: ignore[type-var]


def test_class_attributes_have_the_types_of_job_options() -> None:
    attributes = {name: get_args(hint)[0] for name, hint in get_type_hints(Job).items()}
    del attributes["name"], attributes["_definition"]
    # Narrower, so that code can read these attributes without checking for None.
    expected = get_type_hints(JobOptions) | {"queue": str, "tags": Sequence[str], "chunk": Chunk | None}
    del expected["upcast"]  # a class method
    del expected["delay"]  # also available for a constructor argument or a method
    assert attributes == expected


def test_class_and_function_jobs_have_the_same_defaults() -> None:
    @job(Plain.name)
    async def plain(payload: ReportRef) -> None: ...

    shared = JOB_CHECKS.keys() & {field.name for field in dataclasses.fields(plain._definition)}
    for name in (shared - {"upcast"}) | {"queue"}:
        assert getattr(Plain._definition, name) == getattr(plain._definition, name), name


def test_an_option_works_without_an_attribute_on_the_base_class(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Job, "priority")

    class Unset(Plain):
        name = "reports:unset"

    class Urgent(Plain):
        name = "reports:urgent"
        priority = 9

    assert Unset.envelope(ReportRef(id=1)).priority == 4
    assert Urgent.envelope(ReportRef(id=1)).priority == 9


class Article(BaseModel):
    title: str
    slug: str = Field(default_factory=lambda fields: fields["title"].lower())


class Publish(Job[Article, None]):
    name = "articles:publish"
    unique = Unique(["title"])
    request_id: UUID = dataclasses.field(default_factory=uuid4)

    async def perform(self, payload: Article, ctx: object) -> None: ...


def test_default_factory_is_called_for_each_dispatch() -> None:
    first, second = (Publish.envelope(Article(title="News")) for _ in range(2))
    assert first.constructor_args != second.constructor_args


def test_chain_link_can_omit_a_field_whose_default_depends_on_others() -> None:
    assert Publish.step(title="News")._request.envelope.payload == {"title": "News"}  # pyright: ignore[reportPrivateUsage]
