"""docs/testing.md lists exactly the modules that the simulation replaces with fakes."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.simulation.options import QUICK, draw
from tests.simulation.simulation import Simulation

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
CONSENSUS = ROOT / "cluster" / "statehouse_cluster"
DECLARATIONS_ONLY = {CONSENSUS / "interfaces.py", CONSENSUS / "raft" / "messages.py"}
"""Files with no functions to run."""


def test_documented_fakes_match_the_simulation():
    page = (ROOT / "docs" / "testing.md").read_text()
    _, _, rest = page.partition("| Replaced | By | How the real code is tested |")
    rows = [row.split("|")[1:4] for row in rest.partition("\n\n")[0].splitlines()[2:]]
    assert rows
    replaced = {path for row in rows for path in re.findall(r"`([\w/]+\.py)`", row[0])}
    mentioned_paths = {
        path for row in rows for path in re.findall(r"`([\w/]+(?:\.py)?)`", row[1] + row[2])
    }
    assert [path for path in replaced | mentioned_paths if not (ROOT / path).exists()] == []
    modules = {path for path in CONSENSUS.rglob("*.py") if path.name != "__init__.py"}
    modules -= DECLARATIONS_ONLY
    fakes = {str(path.relative_to(ROOT)) for path in modules - files_that_ran()}
    assert fakes == {path for path in replaced if path.startswith("cluster/")}


def files_that_ran():
    """Return the files whose functions are called in a run with a broad mix of faults."""
    rates = {"add a member": 1.0, "replace a member": 0.2, "kill": 0.3, "partition": 0.3}
    options = draw(0, workloads=())
    bounds = replace(options.bounds, journal_bytes_retained_max=3_000)
    executed = set()

    def record_call(frame, event, _argument):
        if event == "call" and frame.f_code.co_name != "<module>":
            executed.add(frame.f_code.co_filename)

    sys.setprofile(record_call)
    try:
        report = Simulation(
            replace(options, nodes=3, timing=QUICK, bounds=bounds, rates=rates, rocksdb=False)
        ).run()
    finally:
        sys.setprofile(None)
    assert report.violation == ""
    return {Path(name) for name in executed}
