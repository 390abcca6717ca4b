"""Structural rules that the import contracts cannot express."""

from __future__ import annotations

from collections import Counter
from graphlib import TopologicalSorter
from pathlib import Path

import grimp

PACKAGE = Path(__file__).parents[2] / "actorjobs"


def test_no_directory_has_more_than_15_modules() -> None:
    sizes = Counter(path.parent for path in PACKAGE.rglob("*.py"))
    assert [directory for directory, size in sizes.items() if size > 15] == []


def test_no_import_cycle_passes_through_a_package() -> None:
    """`lint-imports` compares siblings only, so it misses cycles through an `__init__.py`."""
    graph = grimp.build_graph("actorjobs", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) - {module} for module in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError with the modules of a cycle
