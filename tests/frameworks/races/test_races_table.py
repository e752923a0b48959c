"""Crashes, lost responses and preemptions of every procedure in races/table.py.

`TEST_SEED=N scripts/conformance -m slow races_table` runs only the random schedules of that seed.
"""

import inspect
import random

import pytest
from statehouse.integrations.langgraph import StatehouseSaver

from tests.frameworks.races.explorer import exploring
from tests.frameworks.races.table import EXEMPT_SAVER_METHODS, PROCEDURES, SAVER_METHODS
from tests.helpers.seeds import fresh_seed, seeds_of

RANDOM_SCHEDULES = 5
"""For each procedure and seed."""

MEETINGS = [
    pytest.param(procedure, other, id=f"{procedure}-meets-{other.__name__}")
    for procedure in PROCEDURES
    for other in procedure.meets
]

needs_no_seed = pytest.mark.skipif(fresh_seed() is not None, reason="is the same for every seed")


@pytest.fixture
def blocking_stacks():
    """Replaces the search for blocking calls, which would slow down thousands of schedules."""


def test_every_public_method_of_the_saver_is_listed_or_exempt():
    public = {name for name, _ in inspect.getmembers(StatehouseSaver, inspect.isroutine)}
    public = {name for name in public if not name.startswith("_")}
    asyncio_versions = {f"a{name}" for name in public}
    assert sorted(public - asyncio_versions) == sorted([*SAVER_METHODS, *EXEMPT_SAVER_METHODS])
    calls = {call for procedure in PROCEDURES for call in (procedure.call, *procedure.meets)}
    assert set(SAVER_METHODS.values()) <= calls


@pytest.mark.slow
@needs_no_seed
@pytest.mark.parametrize("procedure", PROCEDURES, ids=str)
async def test_fault_at_each_commit(procedure):
    async with exploring(procedure) as explorer:
        await explorer.try_faults()


@pytest.mark.slow
@pytest.mark.timeout(900)
@needs_no_seed
@pytest.mark.parametrize(("procedure", "other"), MEETINGS)
async def test_each_single_preemption(procedure, other):
    async with exploring(procedure) as explorer:
        await explorer.try_meeting(other)


@pytest.mark.slow
@pytest.mark.parametrize("procedure", PROCEDURES, ids=str)
@pytest.mark.parametrize("seed", seeds_of("test_random_schedules"))
async def test_random_schedules(seed, procedure):
    async with exploring(procedure) as explorer:
        await explorer.try_random(random.Random(f"{seed} {procedure}"), RANDOM_SCHEDULES)
