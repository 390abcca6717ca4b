"""Writes new files: all of them or none."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path


def write_new(files: Mapping[Path, str], packages: Iterable[Path]) -> list[Path]:
    """Write `files` and the folders they need, and an `__init__.py` for each of `packages` that does not exist yet.

    Returns the files that were written. `OSError` if a file exists or cannot be written: then everything is undone.
    """
    texts = {folder / "__init__.py": "" for folder in packages if not folder.is_dir()} | dict(files)
    with ExitStack() as undo:
        for path, text in texts.items():
            for folder in reversed(path.parents):
                if not folder.is_dir():
                    folder.mkdir()
                    undo.callback(folder.rmdir)
            with path.open("x", encoding="utf-8", newline="\n") as file:
                undo.callback(path.unlink)
                file.write(text)
        undo.pop_all()
    return list(texts)
