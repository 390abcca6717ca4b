"""Choose the tests that can catch a mutant, from their line coverage."""

from __future__ import annotations

from collections import Counter, defaultdict
from pathlib import Path

from coverage import CoverageData

from tests.project.mutation.mutants import Mutant


class Coverage:
    def __init__(self, data_file: Path) -> None:
        data = CoverageData(data_file)
        data.read()
        self._tests_by_line: dict[Path, dict[int, set[str]]] = defaultdict(dict)
        self._line_counts: Counter[str] = Counter()
        self._import_lines: dict[Path, set[int]] = defaultdict(set)
        for name in data.measured_files():
            for line, contexts in data.contexts_by_lineno(name).items():
                # pytest-cov names a context after the test and its phase, as in `test_id|setup`.
                tests = {context.rpartition("|")[0] for context in contexts if context}
                self._tests_by_line[Path(name)][line] = tests
                self._line_counts.update(tests)
                if "" in contexts:  # The line was executed outside any test.
                    self._import_lines[Path(name)].add(line)

    def find_reaching_tests(self, mutant: Mutant) -> set[str]:
        """Return the tests that execute a mutant's statement, or all tests if an import does."""
        if mutant.statement_lines is None or not self._import_lines[mutant.path].isdisjoint(mutant.statement_lines):
            return set(self._line_counts)
        tests_by_line = self._tests_by_line[mutant.path]
        return set().union(*(tests_by_line.get(line, ()) for line in mutant.statement_lines))

    def select_tests(self, mutant: Mutant) -> list[str]:
        """Return the tests that may catch a mutant, starting with the most direct ones."""
        tests_by_line = self._tests_by_line[mutant.path]
        tests = self.find_reaching_tests(mutant)
        if not tests:
            # On Python 3.11, coverage 7.18 misses the lines after an `await` that has caught a cancellation.
            previous_line = max((line for line in tests_by_line if line < mutant.line), default=0)
            tests = tests_by_line.get(previous_line, set())
        lines_in_module = Counter(test for executing in tests_by_line.values() for test in executing)

        def rank(test: str) -> tuple[bool, float, str]:
            is_named_after_module = mutant.path.stem in test.partition("::")[0]
            focus = lines_in_module[test] / self._line_counts[test]
            return not is_named_after_module, -focus, test

        return sorted(tests, key=rank)
