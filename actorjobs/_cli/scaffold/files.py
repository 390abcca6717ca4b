"""Create a set of files, rolling back on failure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path


def write_new(files: Mapping[Path, str], packages: Iterable[Path]) -> list[Path]:
    """Create `files`, their directories, and an `__init__.py` in each new package.

    Returns:
        The paths of the files that were written.

    Raises:
        OSError: A file exists or cannot be written. All changes are rolled back.
    """
    contents = {directory / "__init__.py": "" for directory in packages if not directory.is_dir()} | dict(files)
    with ExitStack() as undo:
        for path, text in contents.items():
            for directory in reversed(path.parents):
                if not directory.is_dir():
                    directory.mkdir()
                    undo.callback(directory.rmdir)
            with path.open("x", encoding="utf-8", newline="\n") as file:
                undo.callback(path.unlink)
                file.write(text)
        undo.pop_all()
    return list(contents)
