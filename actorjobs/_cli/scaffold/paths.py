"""Resolve the paths of a new job's module, test, and packages."""

from __future__ import annotations

import keyword
import sys
from dataclasses import dataclass
from pathlib import Path

from actorjobs.errors import InvalidOption

DEFAULT_DIRECTORY = "jobs"
TESTS = "tests"


@dataclass(frozen=True, slots=True, kw_only=True)
class ScaffoldPaths:
    """The project-relative paths of a new job, and its module's import name."""

    module: Path
    test: Path
    import_name: str
    packages: tuple[Path, ...]
    """Directories that need an `__init__.py` if they are new."""


def default_directory(project: Path) -> Path:
    """Return `<package>/jobs` if the project has exactly one package, otherwise `jobs`.

    Test packages do not count. `src` is searched if there is no top-level package.
    """
    top_level = _list_packages(project)
    root, packages = (Path(), top_level) if top_level else (Path("src"), _list_packages(project / "src"))
    # A lone `jobs` package comes from an earlier scaffold. Reuse it instead of nesting in it.
    has_package = len(packages) == 1 and packages != [DEFAULT_DIRECTORY]
    return root / packages[0] / DEFAULT_DIRECTORY if has_package else Path(DEFAULT_DIRECTORY)


def _list_packages(directory: Path) -> list[str]:
    return [init.parent.name for init in directory.glob("*/__init__.py") if init.parent.name not in (TESTS, "test")]


def resolve_paths(project: Path, directory: str | None, function: str) -> ScaffoldPaths:
    """Resolve the paths for the job whose handler is named `function`.

    Raises:
        InvalidOption: A path is outside the project or could not be imported.
    """
    relative = default_directory(project) if directory is None else _resolve_in_project(project, directory)
    root = Path("src") if relative.parts[:1] == ("src",) and not (project / "src/__init__.py").exists() else Path()
    package = relative.relative_to(root)
    _check_importable(project / root, package)
    module = relative / f"{function}.py"
    if (project / relative / function).is_dir():
        raise InvalidOption(f"The directory {relative / function} would shadow {module}. Choose another name.")
    # The tests mirror the package without its top-level name.
    test = Path(TESTS, *(package.parts[1:] or package.parts), f"test_{function}.py")
    if not (project / test.parent).resolve().is_relative_to(project):
        raise InvalidOption(f"The test directory {test.parent} resolves to a path outside {project}.")
    return ScaffoldPaths(
        module=module,
        test=test,
        import_name=".".join((*package.parts, function)),
        packages=(*_list_directories(root, package), *_list_test_packages(project, test.parent)),
    )


def _resolve_in_project(project: Path, directory: str) -> Path:
    """Return `directory` relative to the project, with symbolic links resolved."""
    if not directory or "\0" in directory:
        raise InvalidOption("--dir must be a directory in this project, such as shop/jobs.")
    try:
        return (project / directory).resolve().relative_to(project)
    except (ValueError, OSError, RuntimeError):
        raise InvalidOption(f"--dir {directory} is not inside {project}. Run this from the project root.") from None


def _check_importable(root: Path, package: Path) -> None:
    """Reject a package that cannot be imported or would shadow an existing module."""
    for part in package.parts:
        if not (part.isascii() and part.isidentifier()) or keyword.iskeyword(part):
            raise InvalidOption(f"{part!r} is not a valid package name. Pass a --dir such as shop/jobs.")
    top = package.parts[0] if package.parts else ""
    if top in (*sys.stdlib_module_names, "actorjobs") and not (root / top).exists():
        raise InvalidOption(f"A package named {top!r} would shadow the installed module. Choose another --dir.")
    for directory in _list_directories(root, package):
        module = directory.with_suffix(".py")
        if module.exists() and not (directory / "__init__.py").exists():
            raise InvalidOption(f"The new package would shadow {module.name}. Choose another --dir.")


def _list_directories(root: Path, package: Path) -> tuple[Path, ...]:
    """Expand `a/b/c` into `a`, `a/b`, and `a/b/c`, each under `root`."""
    return tuple(root.joinpath(*package.parts[: index + 1]) for index in range(len(package.parts)))


def _list_test_packages(project: Path, directory: Path) -> tuple[Path, ...]:
    """Return the test directories to turn into packages.

    This applies only if `tests` is already a package or does not exist yet.

    Test packages make pytest put the project on the import path. If `tests` is not a
    package, its subpackages would clash with the names of the packages under test.
    """
    tests = project / TESTS
    return _list_directories(Path(), directory) if not tests.exists() or (tests / "__init__.py").exists() else ()
