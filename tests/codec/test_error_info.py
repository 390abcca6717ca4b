"""Tests for recording exceptions as short, printable text in bounded time."""

from __future__ import annotations

import json
import linecache
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorjobs import _codec as codec
from actorjobs._codec import clip, truncate_error
from actorjobs._codec.error_info import clear_frames, walk_exceptions
from actorjobs._codec.redaction import REDACTED, Redactor
from actorjobs._codec.size_limits import SizeLimits
from actorjobs._model.run import ErrorInfo
from actorjobs.errors import PayloadInvalid


def caught(function: Callable[[], Any]) -> BaseException:
    try:
        function()
    except BaseException as error:
        return error
    raise AssertionError("nothing was raised")


def fail(error: BaseException) -> Any:
    raise error


def sink(depth: int) -> None:
    if depth == 0:
        raise ValueError("bottom")
    rise(depth - 1)


def rise(depth: int) -> None:
    sink(depth)


class AppError(Exception):
    pass


class Raises(Exception):
    def __str__(self) -> str:
        raise KeyError("no text")

    __repr__ = __str__


class Exits(Exception):
    def __str__(self) -> str:
        raise SystemExit(3)


class Recurses(Exception):
    def __str__(self) -> str:
        return str(self)


class NoText(Exception):
    def __str__(self) -> str:
        return 5  # type: ignore[return-value]


class HostileStr(str):
    def __getitem__(self, key: Any) -> str:
        raise RuntimeError("not to be sliced")

    def __len__(self) -> int:
        raise RuntimeError("not to be measured")


class HostileMessage(Exception):
    def __str__(self) -> str:
        return HostileStr("sly text")


class BadMeta(type):
    @property
    def __module__(cls) -> str:
        raise RuntimeError("no module")


class BadClass(Exception, metaclass=BadMeta):
    pass


class BadNotes(Exception):
    @property
    def __notes__(self) -> list[str]:
        raise RuntimeError("no notes")


class BadTrace(Exception):
    @property
    def __cause__(self) -> BaseException:  # type: ignore[override]
        raise RuntimeError("no cause")


def test_error_is_recorded_with_name_message_and_stack() -> None:
    info = truncate_error(caught(lambda: fail(ValueError("boom"))))
    assert (info.name, info.message) == ("ValueError", "boom")
    assert info.stack.startswith("Traceback (most recent call last):\n")
    assert "in fail\n    raise error" in info.stack
    assert info.stack.endswith("ValueError: boom\n")
    assert "omitted" not in info.stack


def test_name_is_unqualified_and_stack_includes_the_module() -> None:
    class Local(Exception):
        pass

    assert (truncate_error(AppError()).name, truncate_error(AppError()).stack) == ("AppError", f"{__name__}.AppError\n")
    assert (truncate_error(Local()).name, truncate_error(Local()).stack) == ("Local", f"{__name__}.Local\n")
    assert truncate_error(KeyError("x")).stack == "KeyError: 'x'\n"
    assert len(truncate_error(type("X" * 5_000, (Exception,), {})()).name) <= 200


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (Raises("x"), "Raises.__str__ raised KeyError"),
        (Exits("x"), "Exits.__str__ raised SystemExit"),
        (Recurses("x"), "Recurses.__str__ raised RecursionError"),
        (NoText("x"), "NoText.__str__ raised TypeError"),
        (HostileMessage(), "sly text"),
        (ValueError(), ""),
        (KeyError("k"), "'k'"),
        (BadNotes("n"), "n"),
    ],
)
def test_unprintable_message_is_replaced_with_a_description(error: Exception, message: str) -> None:
    info = truncate_error(caught(lambda: fail(error)))
    assert message in info.message
    assert info.name in info.stack


@pytest.mark.parametrize("error", [BadClass("bad"), BadTrace("bad")])
def test_hostile_exception_class_keeps_its_message(error: Exception) -> None:
    assert truncate_error(error).message == "bad"


def test_message_is_truncated_at_8_kib_with_a_marker() -> None:
    info = truncate_error(ValueError("é" * 10_000_000))
    assert len(info.message.encode()) <= 8 * 1024
    assert info.message.endswith("\n[truncated from 10,000,000 characters]")
    assert len(info.message.encode()) > 8_000


def test_unstorable_characters_are_replaced() -> None:
    info = truncate_error(ValueError("a\x00b\ud800c\x1b[31m<b>\n"))
    assert info.message == "a\ufffdb\ufffdc\x1b[31m<b>\n"
    info.stack.encode()


@pytest.mark.parametrize("argument", [b"x" * 10**8, ["x" * 100] * 10**6, {n: n for n in range(20_000)}])
def test_a_huge_argument_is_not_printed(argument: Any) -> None:
    info = truncate_error(ValueError(argument))
    assert info.message == f"(message omitted: an argument is a {type(argument).__name__} of {len(argument):,} items)"


def test_long_stack_keeps_the_most_recent_frames() -> None:
    def chain(depth: int) -> BaseException:
        error: BaseException = ValueError("deep")
        for _ in range(depth):
            error = caught(lambda error=error: fail(error))  # type: ignore[misc]
        return error

    info = truncate_error(chain(5_000))
    assert "earlier frames omitted]" in info.stack
    assert info.stack.endswith("ValueError: deep\n")
    assert len(info.stack.encode()) <= 32 * 1024


def test_a_stack_over_its_limit_keeps_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._codec.error_info.LIMITS", SizeLimits(error_stack=1_000))
    info = truncate_error(caught(lambda: sink(40)))
    assert len(info.stack.encode()) <= 1_000
    assert info.stack.startswith("[truncated from ")
    assert info.stack.endswith('raise ValueError("bottom")\nValueError: bottom\n')


def test_cause_and_context_are_included() -> None:
    def handle() -> None:
        try:
            try:
                fail(KeyError("first"))
            except KeyError:
                fail(OSError("second"))
        except OSError as error:
            raise ValueError("third") from error

    stack = truncate_error(caught(handle)).stack
    order = [stack.index(text) for text in ("KeyError: 'first'", "During handling", "OSError: second")]
    assert order == sorted(order)
    assert stack.index("direct cause") < stack.index("ValueError: third")


def test_suppressed_context_is_omitted() -> None:
    def handle() -> None:
        try:
            fail(KeyError("hidden"))
        except KeyError:
            raise ValueError("shown") from None

    assert "hidden" not in truncate_error(caught(handle)).stack


def test_cyclic_and_long_exception_chains_are_bounded() -> None:
    first = ValueError("first")
    second = ValueError("second")
    first.__cause__ = second
    second.__cause__ = first
    assert truncate_error(first).stack.count("ValueError: ") == 2
    first.__cause__ = first
    assert truncate_error(first).stack.count("ValueError: ") == 1
    last = ValueError("last")
    link = last
    for number in range(10_000):
        link.__cause__ = ValueError(number)
        link = link.__cause__
    stack = truncate_error(last).stack
    assert stack.startswith("[earlier chained exceptions omitted]")
    assert stack.endswith("ValueError: last\n")


def test_large_exception_group_is_truncated() -> None:
    formatted: list[int] = []

    class Counted(ValueError):
        def __str__(self) -> str:
            formatted.append(self.args[0])
            return super().__str__()

    info = truncate_error(ExceptionGroup("many", [Counted(number) for number in range(100_000)]))
    assert len(formatted) < 1000
    assert info.message == "many (100000 sub-exceptions)"
    assert "1 of 100000\n  | tests.codec.test_error_info.Counted: 0\n" in info.stack
    assert info.stack.endswith("99995 more omitted\n")


def test_deeply_nested_exception_group_is_truncated() -> None:
    error: Exception = ValueError("core")
    for _ in range(3_000):
        error = ExceptionGroup("g", [error])
    stack = truncate_error(error).stack
    assert stack.count("ExceptionGroup") == 3
    assert "1 more omitted" in stack


def test_notes_are_kept() -> None:
    error = ValueError("x")
    error.add_note("see row 7")
    assert truncate_error(error).stack == "ValueError: x\nsee row 7\n"


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(2), GeneratorExit(), StopIteration(1)])
def test_control_flow_exceptions_are_recorded(error: BaseException) -> None:
    assert truncate_error(error).name == type(error).__name__


@given(st.text(), st.integers(80, 200), st.booleans())
def test_clip_never_exceeds_its_limit(text: str, limit: int, keep_end: bool) -> None:
    clipped = clip(text * 7, limit, keep_end=keep_end)
    assert len(clipped.encode()) <= limit
    assert "\x00" not in clipped


def test_clip_keeps_as_much_as_fits() -> None:
    text = "abc" + "-" * 35 + "xyz"
    assert clip(text, 41) == text
    assert clip(text, 34) == "abc\n[truncated from 41 characters]"
    assert clip(text, 34, keep_end=True) == "[truncated from 41 characters]\nxyz"
    assert clip(text, 4, keep_end=True) == "[tru"


def test_linked_exceptions_are_walked_once_and_release_their_variables() -> None:
    cause, context, member = (caught(lambda: sink(0)) for _ in range(3))
    group = BaseExceptionGroup("group", [member, cause])
    group.__cause__ = cause
    group.__context__ = context
    member.__cause__ = group
    assert list(walk_exceptions(group)) == [group, cause, context, member]
    frame = member.__traceback__.tb_next.tb_next.tb_frame
    try:
        raise context
    except ValueError:
        clear_frames(group)
    assert [error.__traceback__ is None for error in (cause, member, context)] == [True, True, False]
    assert (frame.f_code.co_name, dict(frame.f_locals)) == ("sink", {})


def test_clearing_frames_leaves_a_suspended_generator_open() -> None:
    def generate() -> Any:
        try:
            raise ValueError
        except ValueError as error:
            yield error
        yield "resumed"

    generator = generate()
    clear_frames(next(generator))
    assert next(generator) == "resumed"


def test_stored_error_round_trips() -> None:
    info = truncate_error(caught(lambda: fail(ValueError("é\x00"))))
    assert codec.decode_error(codec.encode_error(info)) == info
    assert codec.decode_error('{"name": "E", "message": "m"}') == ErrorInfo(name="E", message="m")


@pytest.mark.parametrize("text", ["", "{", "[]", "5", "null", "{}", '{"name": "x"}'])
def test_rejects_corrupt_stored_error(text: str) -> None:
    with pytest.raises(PayloadInvalid, match="stored error"):
        codec.decode_error(text)


def test_application_source_around_an_error_is_recorded() -> None:
    def parse() -> None:
        json.loads("{")  # The innermost frames are in the standard library.

    error = caught(parse)
    info = truncate_error(error)
    last = info.frames[-1]
    assert (last.file, last.function, info.location) == (
        "tests/codec/test_error_info.py",
        "parse",
        f"{last.file}:{last.line}",
    )
    assert [line.strip() for line in last.code] == [
        "def test_application_source_around_an_error_is_recorded() -> None:",
        "def parse() -> None:",
        'json.loads("{")  # The innermost frames are in the standard library.',
        "",
    ]
    assert last.first_line == last.line - 2
    assert codec.decode_error(codec.encode_error(info)) == info


def test_recorded_source_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    info = truncate_error(caught(lambda: sink(40)))
    assert [frame.function for frame in info.frames] == ["rise", "sink", "rise", "sink"]
    monkeypatch.setattr("actorjobs._codec.error_info.LIMITS", SizeLimits(error_stack=1_000))
    small = truncate_error(caught(lambda: sink(40)))
    assert 0 <= len(small.frames) < 4
    monkeypatch.undo()
    long = f"raise ValueError  # {'x' * 500}"
    name = "long_line.py"
    linecache.cache[name] = (len(long), None, [long], name)
    [frame] = [
        frame for frame in truncate_error(caught(lambda: exec(compile(long, name, "exec")))).frames if frame.line == 1
    ]
    assert frame.code == (long[:200],)


def test_frame_is_recorded_without_its_source_file() -> None:
    [*_, frame] = truncate_error(caught(lambda: exec(compile("\n\nraise ValueError", "gone.py", "exec")))).frames
    assert (frame.file, frame.line, frame.code) == ("gone.py", 3, ())
    assert truncate_error(BadTrace()).frames == ()


@pytest.mark.parametrize("frames", ["7", '"x"', "[7]", '[{"file": "a.py"}]'])
def test_corrupt_frames_are_dropped(frames: str) -> None:
    assert codec.decode_error(f'{{"name": "E", "message": "m", "frames": {frames}}}').frames == ()


def test_secrets_in_recorded_source_are_redacted() -> None:
    def connect(**options: str) -> None:
        raise OSError

    def work() -> None:
        connect(password="top secret", host="hunter2-hunter2", url="amqp://ann:geheim@host")

    info = truncate_error(caught(work))
    assert "geheim" not in str(info.frames)
    redactor = Redactor(frozenset({"pin"}), {"pin": "hunter2-hunter2"})
    assert "hunter2" not in str(redactor.recorded_error(info).frames)
    shown = str(redactor.error(info).frames)
    assert f"connect(password={REDACTED}, host=" in shown
    assert "hunter2" not in shown


@pytest.mark.parametrize(
    "text",
    ['password="top secret", a=1', '{"token": "top secret", "a": 1}', "if token == 'top secret':", "?token=secret&a=1"],
)
def test_values_with_secret_names_are_redacted_in_text(text: str) -> None:
    redacted = Redactor(frozenset()).text(text)
    assert REDACTED in redacted
    assert "secret" not in redacted
