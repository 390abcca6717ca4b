"""Validate and read the JSON Lines file of `actorjobs dispatch --file`, in constant memory."""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator, Set
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final, NamedTuple

from actorjobs._admin.operators.shapes import ANY
from actorjobs._codec import MAX_SIZE
from actorjobs._support.decoding import decode_text
from actorjobs.errors import InvalidOption, PayloadInvalid

CHUNK_SIZE = 500
MAX_LISTED_LINES: Final = 20
_READ_LIMIT: Final = MAX_SIZE + len("\ufeff\r\n".encode())
_ARRAY_ADVICE: Final = "To convert a JSON array, run: jq -c '.[]' array.json > lines.jsonl"


class Line(NamedTuple):
    """A payload's JSON, and its line number in the file."""

    number: int
    text: str


class Rejection(NamedTuple):
    """The reason why a line is invalid."""

    line: int
    reason: str


class PayloadFile:
    """A temporary copy of a file's valid lines.

    A pipe can be read only once, and a regular file could change after its validation.

    Attributes:
        valid_count: The number of valid lines.
        rejected_count: The number of invalid lines.
        rejected: The first invalid lines.
    """

    def __init__(self, name: str, copy: IO[bytes]) -> None:
        self._name = name
        self._copy = copy
        self.valid_count = 0
        self.rejected_count = 0
        self.rejected: list[Rejection] = []

    def load(
        self, source: IO[bytes], validate: Callable[[str], object], *, types: Set[str], skip_invalid: bool
    ) -> None:
        """Copy the valid lines, and record the others. See `open_payload_file`."""
        lists = not types.isdisjoint({"array", ANY})
        first = None
        for number, raw in enumerate(iter(lambda: source.readline(_READ_LIMIT), b""), start=1):
            if _is_truncated(raw):
                self._reject(number, f"Expected one payload per line, of at most {MAX_SIZE:,} bytes. {_ARRAY_ADVICE}")
                if not skip_invalid:  # The line may never end.
                    return
                while _is_truncated(source.readline(_READ_LIMIT)):
                    pass
            elif text := decode_text(raw, f"{self._name} (line {number})", PayloadInvalid).strip():
                if text.startswith("[") and not (lists or self.valid_count or self.rejected_count):
                    raise PayloadInvalid(
                        f"Expected one payload per line in {self._name}, got a JSON array. {_ARRAY_ADVICE}"
                    )
                first = first or text
                self._add(Line(number, text), validate)
        if first is not None and not self.valid_count and not _resembles_payload(first, types):
            raise PayloadInvalid(
                f"Expected {self._name} to be JSON Lines, with a whole JSON payload on each line. Convert a CSV file "
                "or a spreadsheet first. To put indented JSON on one line, run: jq -c . indented.json > lines.jsonl"
            )
        self._copy.flush()

    def read_chunks(self) -> Iterator[list[Line]]:
        """Yield the valid lines in chunks of limited length and size."""
        self._copy.seek(0)
        chunk: list[Line] = []
        size = 0
        for record in self._copy:
            number, _, text = record.decode().partition(" ")
            chunk.append(Line(int(number), text.removesuffix("\n")))
            size += len(record)
            if len(chunk) == CHUNK_SIZE or size >= MAX_SIZE:
                yield chunk
                chunk = []
                size = 0
        if chunk:
            yield chunk

    def _add(self, line: Line, validate: Callable[[str], object]) -> None:
        try:
            validate(line.text)
        except PayloadInvalid as error:
            self._reject(line.number, str(error))
        else:
            self._copy.write(f"{line.number} {line.text}\n".encode())
            self.valid_count += 1

    def _reject(self, number: int, reason: str) -> None:
        self.rejected_count += 1
        if len(self.rejected) < MAX_LISTED_LINES:
            self.rejected.append(Rejection(number, reason))


@contextmanager
def open_payload_file(
    path: Path, validate: Callable[[str], object], *, types: Set[str], skip_invalid: bool
) -> Generator[PayloadFile]:
    """Validate every line of a file.

    Args:
        path: The file, or `-` for standard input.
        validate: A function that raises `PayloadInvalid` for the text of an invalid line.
        types: The JSON types that a payload can have.
        skip_invalid: Whether to continue after a line that is too long.

    Raises:
        InvalidOption: The file cannot be read or copied.
        PayloadInvalid: The file is not UTF-8, or is not JSON Lines.
    """
    is_stdin = str(path) == "-"
    name = "standard input" if is_stdin else str(path)
    with ExitStack() as stack:
        try:
            source = sys.stdin.buffer if is_stdin else stack.enter_context(path.open("rb"))
        except OSError as error:
            raise InvalidOption(f"Cannot read {name}: {error.strerror}.") from None
        try:
            # Closing the copy repeats a failed write, so it must close inside the `try` block on an error.
            with ExitStack() as loading:
                file = PayloadFile(name, loading.enter_context(TemporaryFile()))
                file.load(source, validate, types=types, skip_invalid=skip_invalid)
                stack.push(loading.pop_all())
        except OSError as error:
            raise InvalidOption(
                f"Cannot copy {name} to a temporary file: {error.strerror}. Set TMPDIR to use another directory."
            ) from None
        yield file


def _resembles_payload(text: str, types: Set[str]) -> bool:
    """Return `True` if an invalid line was probably meant as a whole payload, so that its own error says more."""
    if text.startswith(("{", "[")):
        return not text.endswith(("{", "[", ","))
    return not types <= {"object", "array"}


def _is_truncated(raw: bytes) -> bool:
    return len(raw) == _READ_LIMIT and not raw.endswith(b"\n")
