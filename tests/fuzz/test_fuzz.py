"""Untrusted input raises only typed errors, in bounded memory and time.

Covers G10 of docs/guarantees.md.
"""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.fuzz.targets import TARGETS, seeds

ROOT = Path(__file__).resolve().parents[2]
SECONDS = int(os.environ.get("FUZZ_SECONDS", "1"))
SEED = os.environ.get("FUZZ_SEED", "1")
"""Fixed for reproducibility; scripts/soak uses random seeds."""
EXECUTIONS_MIN = 200


def fuzz(name: str) -> tuple[str, int, str]:
    """Fuzz a target and return its name, exit code and output."""
    for seconds in (SECONDS, SECONDS * 10):
        result = subprocess.run(
            [sys.executable, "-m", "tests.fuzz.run", name, str(seconds), SEED],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            text=True,
            timeout=seconds * 6 + 60,
            check=False,
        )
        output = result.stdout + result.stderr
        # Retry with more time if a machine stall used up the first run.
        if result.returncode != 0 or executed(output) >= EXECUTIONS_MIN:
            break
    return name, result.returncode, output


def executed(output: str) -> int:
    """Return the number of executed inputs."""
    count = re.search(r"stat::number_of_executed_units: (\d+)", output)
    assert count is not None, output[-3000:]
    return int(count[1])


@pytest.mark.parametrize("name", TARGETS)
def test_the_seeds_of_each_target_pass(name: str) -> None:
    assert seeds()[name]
    for seed in seeds()[name]:
        TARGETS[name](seed)


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.timeout(600)
def test_no_input_raises_anything_but_typed_errors() -> None:
    if not os.environ.get("CI"):
        pytest.importorskip("atheris", reason="atheris is not installed: nothing was fuzzed")
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(fuzz, TARGETS))
    for name, code, output in results:
        assert code == 0, f"{name}: {output[-3000:]}"
        print(f"{name}: {executed(output)} inputs")
        assert executed(output) >= EXECUTIONS_MIN, f"{name} tried {executed(output)} inputs only"
