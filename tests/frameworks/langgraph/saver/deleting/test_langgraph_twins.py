"""`delete_for_runs` in random histories, compared with a twin thread in LangGraph's own saver.

`TEST_SEED=N scripts/conformance langgraph_twins` runs 25 from that seed on.
"""

import pytest

from tests.frameworks.langgraph.saver.twins.history import History
from tests.frameworks.races.node import Node
from tests.helpers.seeds import seeds_of


@pytest.fixture
def blocking_stacks():
    """Replaces the search for blocking calls, which would slow down hundreds of runs."""


@pytest.fixture
async def history(tmp_path, seed):
    async with Node(tmp_path).running() as node:
        history = History(node, seed)
        yield history
        print(*history.log, sep="\n")  # pytest shows it after a failure.


@pytest.mark.parametrize("seed", seeds_of("test_last_runs_never_happened", fresh=20))
async def test_last_runs_never_happened(history):
    await history.roll_back_last_runs()


@pytest.mark.parametrize("seed", seeds_of("test_earlier_runs_are_only_pruned", fresh=5))
async def test_earlier_runs_are_only_pruned(history):
    await history.delete_earlier_runs()
