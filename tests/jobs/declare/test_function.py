"""Tests for `@job`: valid handlers, their definitions, and how they are invoked."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
import sys
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn, cast

import pytest
from pydantic import BaseModel, Field, PlainSerializer, RootModel, SecretStr

from actorjobs._codec import encode
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.declare.function import job
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.handler import context
from actorjobs._jobs.handler.context import JobContext
from actorjobs._jobs.registry import Registry
from actorjobs._model.encoded import NULL, Encoded, EncodedPayload, get_text
from actorjobs._model.retry import Exponential, Fixed, Retry
from actorjobs.errors import InvalidOption, PayloadInvalid, ResultInvalid
from actorjobs.testing import fake_context
from tests.jobs import late_annotations

if TYPE_CHECKING:
    from somewhere.else_ import Elsewhere  # type: ignore[import-not-found]

SECRET = "s3cr3t-hunter2"


class Services:
    pass


class Welcome(BaseModel):
    email: str
    title: str = Field(min_length=3)


class Receipt(BaseModel):
    to: str


@job(
    "mail:welcome",
    queue="emails",
    retry=Retry(attempts=3),
    timeout=30,
    priority=7,
    expires_in=timedelta(hours=1),
    retention=86400,
    tags=["mail"],
    routing_keys=["mail:greet"],
    title="welcome mail",
    display_fields=["email"],
)
async def send_welcome(payload: Welcome, ctx: JobContext[Services]) -> Receipt:
    """Send it."""
    return Receipt(to=payload.email)


@job("mail:plain")
def send_plain(payload: Welcome) -> None:
    return None


@job("reports:export")
def export(ctx: JobContext[Services], report_id: int, fmt: str = "pdf") -> str:
    return f"{report_id}.{fmt}"


@job("reports:count")
async def count(when: datetime, *, ids: list[int], page: int | None = None) -> int:
    return len(ids)


@job("tick:tock")
async def tick() -> None: ...


def fake() -> JobContext[Services]:
    return fake_context(app=Services())


# --- definitions -----------------------------------------------------------------------------------------------------


def test_definition_reflects_decorator_options() -> None:
    definition = send_welcome._definition
    assert (definition.name, definition.queue, definition.routing_keys) == ("mail:welcome", "emails", ("mail:greet",))
    assert definition.retry == Retry(attempts=3)
    declared = definition.declared
    assert (definition.timeout, declared["expires_in"], declared["retention"]) == (30, 3600, 86400)
    assert (declared["priority"], declared["tags"]) == (7, ("mail",))
    assert (definition.title, definition.display_fields) == ("welcome mail", ("email",))
    assert definition.script == f"{__name__}:send_welcome"
    assert definition.is_async


def test_a_definition_has_safe_defaults() -> None:
    definition = send_plain._definition
    assert (definition.queue, definition.retry, definition.timeout) == ("default", Retry(), None)
    assert definition.declared.keys() <= {"queue"}
    assert definition.routing_keys == ()
    assert not definition.is_async


def test_job_keeps_the_metadata_of_its_function() -> None:
    assert (send_welcome.__name__, send_welcome.__doc__) == ("send_welcome", "Send it.")  # type: ignore[attr-defined]
    assert inspect.signature(export).parameters.keys() == {"ctx", "report_id", "fmt"}
    assert repr(send_welcome) == "<job 'mail:welcome'>"
    assert send_welcome.name == "mail:welcome"


async def test_job_can_be_called_directly() -> None:
    assert await send_welcome(Welcome(email="a", title="abc"), fake()) == Receipt(to="a")
    assert export(fake(), 7, fmt="csv") == "7.csv"
    assert await count(datetime.now(UTC), ids=[1, 2]) == 2
    assert send_plain(Welcome(email="a", title="abc")) is None


@pytest.mark.parametrize(
    ("options", "retry"),
    [
        ({"retries": 1, "retry_delay": 5}, Retry(2, Fixed(5))),
        ({"retries": 0}, Retry(1)),
        ({"retries": 9_999}, Retry(10_000)),
        ({"retry_delay": timedelta(minutes=1)}, Retry(5, Fixed(60))),
        ({"retry": Retry(7, Exponential(base=1))}, Retry(7, Exponential(base=1))),
        ({}, Retry()),
    ],
)
def test_retries_exclude_the_first_attempt(options: Any, retry: Retry) -> None:
    assert job("a:b", **options)(noop)._definition.retry == retry


def noop() -> None: ...


# --- payloads and results --------------------------------------------------------------------------------------------


async def call(definition: Definition, payload: str, ctx: JobContext[Any] | None = None) -> Any:
    value = definition.invoke(definition.decode_payload(EncodedPayload(payload)), None, ctx or fake())
    return await value if definition.is_async else value


async def test_a_worker_calls_a_handler_from_stored_json() -> None:
    assert await call(send_welcome._definition, '{"email": "a", "title": "abc"}') == Receipt(to="a")
    assert await call(send_plain._definition, '{"email": "a", "title": "abc"}') is None
    assert await call(export._definition, '{"report_id": 7, "fmt": "csv"}') == "7.csv"
    assert await call(count._definition, '{"when": "2030-01-01T00:00:00Z", "ids": [1], "page": null}') == 1
    assert await call(tick._definition, "{}") is None


async def test_parameter_missing_from_stored_json_uses_its_default() -> None:
    assert await call(export._definition, '{"report_id": 7}') == "7.pdf"


@pytest.mark.parametrize(
    ("definition", "text", "path"),
    [
        (send_welcome._definition, f'{{"email": "{SECRET}", "title": "x"}}', "payload.title: String should have"),
        (send_welcome._definition, f'"{SECRET}"', "payload: Input should be an object"),
        (send_welcome._definition, f"{{{SECRET}", "payload: Invalid JSON"),
        (export._definition, f'{{"report_id": "{SECRET}"}}', "payload.report_id: Input should be a valid integer"),
        (export._definition, f'{{"report_id": 1, "x": "{SECRET}"}}', "payload.x: Extra inputs are not permitted"),
        (export._definition, "{}", "payload.report_id: Field required"),
        (export._definition, "[7]", "payload: Input should be an object"),
        (tick._definition, '{"a": 1}', "payload.a: Extra inputs are not permitted"),
    ],
)
def test_stored_json_is_validated_again(definition: Definition, text: str, path: str) -> None:
    with pytest.raises(PayloadInvalid) as raised:
        definition.decode_payload(EncodedPayload(text))
    assert str(raised.value).startswith(path)
    assert SECRET not in str(raised.value)
    assert raised.value.__suppress_context__


def test_a_function_takes_no_constructor_arguments() -> None:
    good = '{"email": "a", "title": "abc"}'
    for empty in (None, "", "{}", "null"):
        send_welcome._definition.decode_payload(EncodedPayload(good), empty)
    with pytest.raises(PayloadInvalid, match="has constructor_args, but this job takes no constructor"):
        send_welcome._definition.decode_payload(EncodedPayload(good), '{"locale": "en"}')


def test_external_json_is_encoded_as_a_payload() -> None:
    assert send_welcome._definition.payload.encode({"email": "a", "title": "abc"}).value == {
        "email": "a",
        "title": "abc",
    }
    assert export._definition.payload.encode({"report_id": "7"}).value == {"report_id": 7, "fmt": "pdf"}
    assert tick._definition.payload.encode({}).value == {}


@pytest.mark.parametrize(
    ("definition", "value", "message"),
    [
        (send_welcome._definition, Receipt(to=SECRET), "Expected a payload of type Welcome, got Receipt"),
        (send_welcome._definition, {"email": SECRET}, "payload.title: Field required"),
        (send_welcome._definition, SECRET, "payload: Input should be an object"),
        (send_welcome._definition, None, "payload: Input should be an object"),
        (send_welcome._definition, object(), "payload is of type object, which cannot"),
        (export._definition, [7], "payload: Input should be an object"),
        (export._definition, {"report_id": SECRET}, "payload.report_id: Input should be a valid integer"),
        (export._definition, {"report_id": math.nan}, "payload.report_id is NaN"),
    ],
)
def test_rejects_invalid_external_json(definition: Definition, value: Any, message: str) -> None:
    with pytest.raises(PayloadInvalid) as raised:
        definition.payload.encode(value)
    assert message in str(raised.value)
    assert SECRET not in str(raised.value)


def returning(annotation: Any) -> Definition:
    def handler() -> Any: ...

    handler.__annotations__["return"] = annotation
    return job("a:b")(handler)._definition


@pytest.mark.parametrize(
    ("annotation", "value", "text", "expected"),
    [
        (Receipt, Receipt(to="a"), '{"to":"a"}', Receipt(to="a")),
        (Receipt, {"to": "a"}, '{"to":"a"}', Receipt(to="a")),
        (None, None, None, None),
        (NoReturn, None, None, None),
        (int | None, None, None, None),
        (int | None, 5, "5", 5),
        (Any, {"a": [1]}, '{"a":[1]}', {"a": [1]}),
        (Any, None, None, None),
        (datetime, datetime(2030, 1, 1, tzinfo=UTC), '"2030-01-01T00:00:00Z"', datetime(2030, 1, 1, tzinfo=UTC)),
        (set[int], {1}, "[1]", {1}),
        (dict[int, str], {1: "a"}, '{"1":"a"}', {1: "a"}),
        (tuple[int, Receipt], (1, Receipt(to="x")), '[1,{"to":"x"}]', (1, Receipt(to="x"))),
    ],
)
def test_a_result_is_stored_and_read_back_typed(annotation: Any, value: Any, text: str | None, expected: Any) -> None:
    definition = returning(annotation)
    assert get_text(definition.encode_result(value).value) == text
    restored = definition.decode_result(Encoded(text or "null"))
    assert restored == expected
    assert type(restored) is type(expected)


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (Receipt, None, "result: Input should be a valid dictionary or instance of Receipt"),
        (Receipt, Welcome(email=SECRET, title="abc"), "result: Input should be a valid dictionary or instance"),
        (Receipt, {"to": 5}, "result.to: Input should be a valid string"),
        (None, SECRET, "result: Input should be None"),
        (int, SECRET, "result: Input should be a valid integer"),
        (float, math.nan, "result is NaN or infinite"),
        (dict[str, float], {"a": math.inf, "b": 1}, "result.a is NaN or infinite"),
        (Any, {"a": math.nan}, "result.a is NaN or infinite"),
        (Any, object(), "result is of type object, which cannot"),
        (Any, b"x", "result is of type bytes, which cannot"),
        (Any, {"a": {SECRET}}, "result.a is of type set, which cannot"),
        (dict[str, Any], {"a": b"\xff"}, "result.a is of type bytes, which cannot"),
        (str, SECRET * 20_000, "Expected result to be at most 262,144 bytes as JSON, got 280,002."),
        (str, SECRET + "\x00", "result contains a NUL"),
    ],
)
def test_rejects_invalid_result(annotation: Any, value: Any, message: str) -> None:
    with pytest.raises(ResultInvalid) as raised:
        returning(annotation).encode_result(value)
    assert message in str(raised.value)
    assert SECRET not in str(raised.value)
    assert raised.value.__context__ is None or raised.value.__suppress_context__


def test_rejects_stored_result_that_no_longer_matches_its_type() -> None:
    with pytest.raises(ResultInvalid, match=r"result\.to: Field required"):
        returning(Receipt).decode_result(Encoded('{"a": 1}'))
    with pytest.raises(ResultInvalid, match="result: Input should be an object"):
        returning(Receipt).decode_result(NULL)


def test_a_result_without_annotation_may_be_any_json() -> None:
    @job("a:b")
    def handler():  # type: ignore[no-untyped-def]
        return None

    assert cast("Definition", handler._definition).encode_result({"a": 1}).value == Encoded('{"a":1}')


# --- annotations -----------------------------------------------------------------------------------------------------


def test_types_of_the_enclosing_function_are_found() -> None:
    class Local(BaseModel):
        x: int

    @job("a:b")
    async def handler(payload: Local, ctx: JobContext) -> Local:
        return payload

    assert handler._definition.decode_payload(EncodedPayload('{"x": 1}')) == Local(x=1)


def test_app_type_may_be_imported_for_type_checking_only() -> None:
    @job("a:b")
    async def handler(payload: Welcome, ctx: JobContext[Elsewhere]) -> None: ...

    @job("a:c")
    async def plain(ctx: context.JobContext[Elsewhere], x: int) -> None: ...

    assert handler._definition.payload.fields == ("email", "title")
    assert plain._definition.payload.fields == ("x",)


def test_a_union_of_models_and_an_annotated_model_are_one_payload() -> None:
    @job("a:b")
    def either(payload: Welcome | Receipt) -> None: ...

    @job("a:c")
    def annotated(payload: Annotated[Receipt, Field(description="x")], ctx: JobContext, /) -> None: ...

    assert either._definition.decode_payload(EncodedPayload('{"to": "x"}')) == Receipt(to="x")
    assert either._definition.payload.encode(Receipt(to="x")).value == {"to": "x"}
    assert annotated._definition.decode_payload(EncodedPayload('{"to": "x"}')) == Receipt(to="x")


def test_parameter_constraints_are_enforced() -> None:
    @job("a:b")
    def handler(count: Annotated[int, Field(gt=0)]) -> None: ...

    with pytest.raises(PayloadInvalid, match=r"payload\.count: Input should be greater than 0"):
        handler.envelope(0)


def test_a_root_model_carries_any_other_type() -> None:
    @job("a:b")
    def handler(payload: RootModel[list[int]]) -> int:
        return sum(payload.root)

    definition = handler._definition
    assert definition.payload.encode(RootModel[list[int]]([1, 2])).value == [1, 2]
    assert definition.invoke(definition.decode_payload(EncodedPayload("[1, 2]")), None, fake()) == 3


def test_parameters_may_have_any_name() -> None:
    @job("a:b")
    def handler(model_config: int, _private: int, copy: int, schema: int, self_: int = 0) -> int:
        return model_config + _private + copy + schema + self_

    payload = handler.envelope(1, 2, copy=3, schema=4).payload
    assert payload == {"model_config": 1, "_private": 2, "copy": 3, "schema": 4, "self_": 0}
    assert handler._definition.invoke(payload, None, fake()) == 10


# --- invalid jobs ----------------------------------------------------------------------------------------------------


def two_models(payload: Welcome, other: Receipt) -> None: ...
def model_and_scalar(payload: Welcome, count: int) -> None: ...
def model_ctx_scalar(payload: Welcome, ctx: JobContext, count: int) -> None: ...
def keyword_payload(*, payload: Welcome) -> None: ...
def keyword_context(payload: Welcome, *, ctx: JobContext) -> None: ...
def context_last(count: int, ctx: JobContext) -> None: ...
def keyword_only_context(*, ctx: JobContext) -> None: ...
def two_contexts(ctx: JobContext, again: JobContext) -> None: ...
def optional_context(ctx: JobContext | None = None) -> None: ...
def star_args(*args: int) -> None: ...
def star_kwargs(**kwargs: int) -> None: ...
def positional_only(count: int, /) -> None: ...
def unannotated(count) -> None: ...  # type: ignore[no-untyped-def]
def method(self, count: int) -> None: ...  # type: ignore[no-untyped-def]
def unknown_type(count: Elsewhere) -> None: ...
def unknown_result() -> Elsewhere: ...
def unsupported_type(count: Services) -> None: ...
def unsupported_result() -> Services: ...
def secret(password: SecretStr) -> None: ...
def bad_default(count: int = "x") -> None: ...  # type: ignore[assignment]
def none_default(count: int = None) -> None: ...  # type: ignore[assignment]  # noqa: RUF013


def generator() -> Iterator[int]:
    yield 1


async def async_generator() -> AsyncIterator[int]:
    yield 1


class Callable_:
    def __call__(self) -> None: ...

    def bound(self) -> None: ...


class SecretModel(BaseModel):
    password: SecretStr


def secret_payload(payload: SecretModel) -> None: ...


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (two_models, "A model cannot be combined with other parameters"),
        (model_and_scalar, "A model cannot be combined with other parameters"),
        (model_ctx_scalar, "A model cannot be combined with other parameters"),
        (keyword_payload, "cannot be keyword-only"),
        (keyword_context, "cannot be keyword-only"),
        (context_last, "ctx must be the first parameter"),
        (keyword_only_context, "cannot be keyword-only"),
        (two_contexts, "the only JobContext"),
        (optional_context, "Cannot serialize the type declared for payload as JSON"),
        (star_args, r"'args' is variadic, and \*args"),
        (star_kwargs, r"'kwargs' is variadic, .*\*kwargs"),
        (positional_only, "'count' is positional-only"),
        (unannotated, "'count' has no annotation"),
        (method, "A method cannot be a job"),
        (unknown_type, "'count' uses 'Elsewhere', which is not defined at runtime"),
        (unknown_result, "the result uses 'Elsewhere'"),
        (unsupported_type, "Cannot serialize the type declared for payload as JSON"),
        (unsupported_result, "Cannot serialize the type declared for result as JSON"),
        (secret, r"payload\.password is a secret"),
        (secret_payload, r"payload\.password is a secret"),
        (bad_default, "The default of 'count': Input should be a valid integer"),
        (none_default, "The default of 'count': Input should be a valid integer"),
        (generator, "cannot be a generator"),
        (async_generator, "cannot be a generator"),
        (lambda: None, "A lambda cannot be a handler, because it has no name"),
        (functools.partial(noop), "got a value of type partial"),
        (functools.partial(functools.partial(noop)), "got a value of type partial"),
        (Callable_(), "got a value of type Callable_"),
        (Callable_().bound, "got a value of type method"),
        (Callable_, "Subclass Job"),
        (BaseModel, "Subclass Job"),
        (len, "got a value of type builtin_function_or_method"),
        (send_welcome, "got a value of type PayloadJob"),
        (staticmethod(noop), "got a value of type staticmethod"),
        (5, "got a value of type int"),
        (None, "got a value of type NoneType"),
    ],
)
def test_invalid_handler_is_rejected_at_definition(function: Any, message: str) -> None:
    with pytest.raises(InvalidOption, match=f"^Invalid job 'a:b': .*{message}") as raised:
        job("a:b")(function)
    assert raised.value.__cause__ is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"migrations": {}}, "use version=2 with upcast="),
        ({"validation": True}, "Valid options: "),
        ({"qeue": "emails"}, r"Unknown option 'qeue'\. Did you mean 'queue'"),
        ({"queue": "No Queue"}, "A queue name must"),
        ({"queue": 5}, "A queue name must"),
        ({"retry": 3}, "retry must be a Retry, as in"),
        ({"retries": -1}, "retries to be an integer from 0"),
        ({"retries": 10**9}, "retries to be an integer"),
        ({"retries": "3"}, "retries to be an integer"),
        ({"retries": 2.5}, "retries to be an integer"),
        ({"retries": True}, "retries to be an integer"),
        ({"retry_delay": -1}, "retry_delay to be"),
        ({"retry_delay": math.nan}, "retry_delay to be"),
        ({"retry": Retry(), "retries": 1}, "Use one form or the other"),
        ({"retry": Retry(), "retry_delay": 1}, "Use one form or the other"),
        ({"timeout": 0}, "timeout to be"),
        ({"timeout": -1}, "timeout to be"),
        ({"timeout": math.inf}, "timeout to be"),
        ({"timeout": "30"}, "timeout to be"),
        ({"priority": 10}, "priority to be"),
        ({"priority": True}, "priority to be"),
        ({"expires_in": 0}, "expires_in to be"),
        ({"retention": -5}, "retention to be"),
        ({"tags": "mail"}, "tags must be a list"),
        ({"tags": ["x" * 65]}, "1 to 64 characters"),
        ({"routing_keys": "mail:greet"}, "routing_keys must be a list"),
        ({"routing_keys": [""]}, "to be a non-empty string"),
        ({"routing_keys": [5]}, "to be a non-empty string"),
        ({"title": 5}, "title to be a string"),
        ({"title": "a\nb"}, "title to contain no control characters"),
        ({"display_fields": "email"}, "display_fields must be a list of fields"),
        ({"display_fields": [5]}, "each item of display_fields to be a string"),
        ({"display_fields": ["customer.email"]}, "display_fields refers to an unknown field 'customer'"),
    ],
)
def test_invalid_option_is_rejected_at_definition(options: Any, message: str) -> None:
    with pytest.raises(InvalidOption, match=f"^Invalid job 'a:b': .*{message}"):
        job("a:b", **options)(noop)


def test_invalid_name_is_rejected_immediately() -> None:
    with pytest.raises(InvalidOption, match="A job name must"):
        job("Mail Welcome")


@pytest.mark.parametrize("value", [5, "mail:welcome", None, noop, BaseModel])
def test_only_jobs_have_a_definition(value: Any) -> None:
    with pytest.raises(InvalidOption, match="Expected a job, got"):
        get_definition(value)


def test_type_alias_resolves_to_its_model() -> None:
    @job("alias:mail")
    async def send(payload: late_annotations.Mail) -> None: ...

    assert send.envelope(late_annotations.Welcome(email="a@b")).payload == {"email": "a@b"}


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated eagerly")
def test_annotations_are_evaluated_lazily() -> None:
    """The payload type must exist at runtime, but the type of `ctx.app` need not."""
    assert late_annotations.define_with_unknown_services().name == "late:services"
    assert late_annotations.define_class_with_unknown_services().name == "late:class"
    assert late_annotations.open_with_unknown_services().job_names == ()
    with pytest.raises(InvalidOption, match="not defined at runtime"):
        late_annotations.define_with_unknown_payload()


@dataclasses.dataclass
class Card:
    number: str = dataclasses.field(repr=False)
    until: Annotated[datetime | None, PlainSerializer(str)] = None
    holder: str = ""


@dataclasses.dataclass
class Account:
    """A dataclass, in which Pydantic ignores `Field(repr=False)`."""

    iban: Annotated[str, Field(repr=False)]
    owner: str = ""


class Order(BaseModel):
    cards: list[Card] = []
    code: str = Field(default="", repr=False)


def test_repr_false_fields_are_hidden_at_any_depth() -> None:
    @job("test:pay")
    async def pay(card: Card, amount: int) -> None: ...

    @job("test:order")
    async def place_order(order: Order) -> None: ...

    @job("test:both")
    async def both(cards: list[Card], amount: int) -> Order: ...

    @job("test:transfer")
    async def transfer(accounts: dict[str, Account], pin: Annotated[str, Field(repr=False)]) -> None: ...

    assert get_definition(transfer).hidden_fields == {"iban", "pin"}
    assert get_definition(pay).hidden_fields == {"number"}
    assert get_definition(place_order).hidden_fields == get_definition(both).hidden_fields == {"number", "code"}


@pytest.mark.parametrize(
    "options", ["frozen", "slots", "kw_only", "order", "unsafe_hash", "frozen slots kw_only order"]
)
def test_a_dataclass_of_any_kind_is_a_parameter(options: str) -> None:
    fields = [("number", str, dataclasses.field(repr=False)), ("holder", str, "")]
    kind = dataclasses.make_dataclass("Card", fields, **cast("Any", dict.fromkeys(options.split(), True)))

    async def pay(card: Any, amount: int) -> None: ...

    pay.__annotations__["card"] = kind
    pay_job = job("test:pay")(pay)
    assert get_definition(pay_job).hidden_fields == {"number"}
    assert pay_job.envelope(kind(number="7"), 1).payload == {"card": {"number": "7", "holder": ""}, "amount": 1}


@dataclasses.dataclass
class Scan:
    path: str
    kind: str = dataclasses.field(init=False, default="")

    def __post_init__(self) -> None:
        self.kind = self.path.rpartition(".")[2]


def test_dataclass_may_have_computed_fields() -> None:
    @job("test:scan")
    async def read(scan: Scan, pages: int = 1) -> Scan:
        return scan

    envelope = read.envelope(Scan("a.pdf"), pages=2)
    assert get_definition(read).decode_payload(EncodedPayload(encode(envelope.payload))) == {
        "scan": Scan("a.pdf"),
        "pages": 2,
    }
    with pytest.raises(PayloadInvalid, match="unexpected keyword argument"):
        cast("Any", read).envelope(Scan("a.pdf"), size=1)


def test_the_context_can_precede_the_payload() -> None:
    @job("mail:context-first")
    def context_first(ctx: JobContext, payload: Welcome) -> tuple[str, str]:
        return type(ctx).__name__, type(payload).__name__

    payload = Welcome.model_construct()
    assert context_first._definition.invoke(payload, None, fake_context()) == ("FakeContext", "Welcome")


def test_registering_a_package_skips_its_entry_point(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "runnable_package").mkdir()
    (tmp_path / "runnable_package" / "__main__.py").write_text("raise AssertionError")
    monkeypatch.setattr("sys.path", [str(tmp_path), *sys.path])
    Registry({}).add(["runnable_package"])
