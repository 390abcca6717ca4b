"""Structural rules that the import contracts cannot express."""

from __future__ import annotations

from graphlib import TopologicalSorter

import grimp


def test_no_import_cycle_passes_through_a_package() -> None:
    """`lint-imports` compares siblings only, so it misses cycles through an `__init__.py`."""
    graph = grimp.build_graph("actorjobs", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) - {module} for module in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError with the modules of a cycle
