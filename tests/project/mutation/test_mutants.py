"""The mutation command makes the intended changes, and reports their verdicts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.long  # Only the `mutation` and `full` groups include Cosmic Ray.


def test_operators_match_their_examples() -> None:
    from cosmic_ray.mutating import mutate_code

    from tests.project.mutation.operators import OMISSIONS

    for operator in OMISSIONS:
        for example in operator.examples():
            assert mutate_code(example.pre_mutation_code, operator, example.occurrence) == example.post_mutation_code


def test_messages_and_annotations_are_not_mutated(tmp_path: Path) -> None:
    from tests.project.mutation.mutants import find_mutants

    (tmp_path / "module.py").write_text(
        "def fail(count: int | None, *, is_last: bool) -> int | None:\n"
        "    logger.warning('Attempt %d failed', count + 1)\n"
        "    raise ValueError(f'Attempt {count + 1} failed')\n",
        encoding="utf-8",
    )
    [mutant] = find_mutants(tmp_path, Path("module.py"))
    assert mutant.apply().endswith("count + 1)\n    pass\n")


@pytest.mark.parametrize(
    ("test", "totals"),
    [
        ("test_run_without_an_idempotency_key_uses_its_id", "1 caught, 0 survived, 0 not reached"),
        ("test_step_key_is_a_hash_of_the_run_key_and_step_name", "0 caught, 0 survived, 1 not reached"),
    ],
)
def test_verdict_depends_on_the_selected_tests(test: str, totals: str) -> None:
    module = "actorjobs/_model/work_key.py"
    lines = (ROOT / module).read_text(encoding="utf-8").splitlines()
    line = 1 + next(number for number, text in enumerate(lines) if "idempotency_key is None" in text)
    arguments = [f"{module}:{line}", "--sample=1", "--", f"tests/model/test_work_key.py::{test}"]
    output = subprocess.check_output([sys.executable, "-m", "tests.project.mutation", *arguments], cwd=ROOT, text=True)
    assert output.endswith(f"Of 1 mutants: {totals}\n")
