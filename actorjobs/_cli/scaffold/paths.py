"""The places of a new job: its module, its test and the packages that they need."""

from __future__ import annotations

import keyword
import sys
from dataclasses import dataclass
from pathlib import Path

from actorjobs.errors import InvalidOption

DEFAULT_FOLDER = "jobs"
TESTS = "tests"


@dataclass(frozen=True, slots=True, kw_only=True)
class ScaffoldPaths:
    """Paths relative to the project, and the name to import the module by."""

    module: Path
    test: Path
    import_name: str
    packages: tuple[Path, ...]
    """Folders that need an `__init__.py` if they are new."""


def default_directory(project: Path) -> Path:
    """`<package>/jobs` if the project (or else its `src`) has one package besides its tests; otherwise `jobs`."""
    here = _packages(project)
    root, found = (Path(), here) if here else (Path("src"), _packages(project / "src"))
    # `jobs` comes from an earlier call and is not the package of the project: the next job goes there too.
    has_package = len(found) == 1 and found != [DEFAULT_FOLDER]
    return root / found[0] / DEFAULT_FOLDER if has_package else Path(DEFAULT_FOLDER)


def _packages(folder: Path) -> list[str]:
    return [init.parent.name for init in folder.glob("*/__init__.py") if init.parent.name not in (TESTS, "test")]


def resolve_paths(project: Path, folder: str | None, function: str) -> ScaffoldPaths:
    """The places of the job `function`; `InvalidOption` if they are outside the project or cannot be imported."""
    inside = default_directory(project) if folder is None else _inside(project, folder)
    root = Path("src") if inside.parts[:1] == ("src",) and not (project / "src/__init__.py").exists() else Path()
    package = inside.relative_to(root)
    _check_importable(project / root, package)
    module = inside / f"{function}.py"
    if (project / inside / function).is_dir():
        raise InvalidOption(f"the folder {inside / function} would hide {module}")
    # The tests mirror the package without its top-level name.
    test = Path(TESTS, *(package.parts[1:] or package.parts), f"test_{function}.py")
    if not (project / test.parent).resolve().is_relative_to(project):
        raise InvalidOption(f"{test.parent} leads out of {project}")
    return ScaffoldPaths(
        module=module,
        test=test,
        import_name=".".join((*package.parts, function)),
        packages=(*_folders(root, package), *_test_packages(project, test.parent)),
    )


def _inside(project: Path, folder: str) -> Path:
    """`folder` relative to the project, with its symbolic links resolved."""
    if not folder or "\0" in folder:
        raise InvalidOption("--dir takes a folder of this project, like shop/jobs")
    try:
        return (project / folder).resolve().relative_to(project)
    except (ValueError, OSError, RuntimeError):
        raise InvalidOption(f"--dir {folder} is not inside {project}: run this in the folder of the project") from None


def _check_importable(root: Path, package: Path) -> None:
    """`InvalidOption` if Python could not import the package, or if it would hide a module that exists."""
    for part in package.parts:
        if not (part.isascii() and part.isidentifier()) or keyword.iskeyword(part):
            raise InvalidOption(f"{part!r} cannot be imported: --dir takes folders that are packages, like shop/jobs")
    top = package.parts[0] if package.parts else ""
    if top in (*sys.stdlib_module_names, "actorjobs") and not (root / top).exists():
        raise InvalidOption(f"a package {top!r} here would hide the installed one: choose another --dir")
    for folder in _folders(root, package):
        module = folder.with_suffix(".py")
        if module.exists() and not (folder / "__init__.py").exists():
            raise InvalidOption(f"a package would hide {module.name}, which exists: choose another --dir")


def _folders(root: Path, package: Path) -> tuple[Path, ...]:
    """`a/b/c` as `a`, `a/b`, `a/b/c`."""
    return tuple(root.joinpath(*package.parts[: index + 1]) for index in range(len(package.parts)))


def _test_packages(project: Path, folder: Path) -> tuple[Path, ...]:
    """The folders of the test, unless the tests of this project are no packages.

    As packages they let pytest put the project on the import path. Below a `tests` that is no package, they would have
    the same names as the packages that they test.
    """
    tests = project / TESTS
    return _folders(Path(), folder) if not tests.exists() or (tests / "__init__.py").exists() else ()
