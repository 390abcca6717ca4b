"""Argument types and signal handling shared by all benchmark commands."""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

_SIGNAL_EXIT_BASE = 128


def parse(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Parse the arguments, and make SIGTERM run cleanup code before exiting."""
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(_SIGNAL_EXIT_BASE + number))
    return args


def positive_int(value: str) -> int:
    """Parse an integer of at least 1."""
    number = int(value)
    if number < 1:
        raise argparse.ArgumentTypeError(f"Expected a positive integer, got {value!r}.")
    return number


def non_negative_float(value: str) -> float:
    """Parse a finite number of at least 0."""
    number = float(value)
    if not 0 <= number < float("inf"):
        raise argparse.ArgumentTypeError(f"Expected a non-negative number, got {value!r}.")
    return number


def output_file(value: str) -> Path:
    """Parse an output path, so that a bad one fails before anything is measured."""
    path = Path(value)
    if path.is_dir() or not path.absolute().parent.is_dir():
        raise argparse.ArgumentTypeError(f"Expected a file path in an existing directory, got {value!r}.")
    return path


def existing_file(value: str) -> Path:
    """Parse the path of an existing file."""
    path = Path(value)
    if not path.is_file():
        raise argparse.ArgumentTypeError(f"File {value!r} does not exist.")
    return path


def positive_float(value: str) -> float:
    """Parse a finite number greater than 0."""
    number = float(value)
    if not 0 < number < float("inf"):
        raise argparse.ArgumentTypeError(f"Expected a positive number, got {value!r}.")
    return number
