"""docs/testing.md lists what the simulation replaces by a fake, and nothing else is replaced."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.simulation.options import QUICK, draw
from tests.simulation.world import World

ROOT = Path(__file__).resolve().parents[2]
CONSENSUS = ROOT / "cluster" / "statehouse_cluster"
ONLY_WORDS = {"__init__.py", "interfaces.py"}
"""Files without code that could run."""

pytestmark = pytest.mark.cpu_bound


def test_the_simulation_replaces_what_the_list_says_and_no_more():
    page = (ROOT / "docs" / "testing.md").read_text()
    _, _, rest = page.partition("| replaced | by | why that is safe |")
    rows = [row.split("|")[1:4] for row in rest.partition("\n\n")[0].splitlines()[2:]]
    assert rows
    replaced = {path for row in rows for path in re.findall(r"`([\w/]+\.py)`", row[0])}
    others = {path for row in rows for path in re.findall(r"`([\w/]+(?:\.py)?)`", row[1] + row[2])}
    assert [path for path in replaced | others if not (ROOT / path).exists()] == []
    modules = {path for path in CONSENSUS.rglob("*.py") if path.name not in ONLY_WORDS}
    fakes = {str(path.relative_to(ROOT)) for path in modules - files_that_ran()}
    assert fakes == {path for path in replaced if path.startswith("cluster/")}


def files_that_ran():
    """The files whose functions are called in a run that meets a bit of everything."""
    rates = {"add a member": 1.0, "replace a member": 0.2, "kill": 0.3, "partition": 0.3}
    options = draw(0)
    bounds = replace(options.bounds, journal_bytes_retained_max=3_000)
    ran = set()

    def note(frame, event, _argument):
        if event == "call" and frame.f_code.co_name != "<module>":
            ran.add(frame.f_code.co_filename)

    sys.setprofile(note)
    try:
        timing = replace(QUICK)
        report = World(
            replace(options, nodes=3, timing=timing, bounds=bounds, rates=rates, rocksdb=False)
        ).run()
    finally:
        sys.setprofile(None)
    assert report.violation == ""
    return {Path(name) for name in ran}
