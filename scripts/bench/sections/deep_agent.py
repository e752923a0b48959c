"""A deep agent's long thread, with LangGraph's default and with more frequent snapshots.

It is measured as in the section `age`, which runs it too.
"""

from collections.abc import Iterator
from typing import Final

from scripts.bench.results import Row, Target
from scripts.bench.run import Run
from scripts.bench.sections import age
from scripts.bench.servers import POSTGRESQL

SETTING: Final = {"LANGGRAPH_DELTA_MAX_SUPERSTEPS_SINCE_SNAPSHOT": "100"}
"""What the LangGraph guide recommends. PostgreSQL's application gets it too."""
LOADS: Final = {"get_state": "`get_state`", "history": "ten states of history", "turn": "a turn"}
BY_DEFAULT: Final = age.Dimension(
    "{:,} turns",
    "add_turns",
    (10, 150),
    (3, 12),
    LOADS | {"filtered_history": "history filtered by `step`"},
)
WITH_SETTING: Final = age.Dimension(
    "{:,} turns with the setting", "add_turns", (150,), (24,), LOADS, Target(2, POSTGRESQL)
)


def measure(run: Run) -> Iterator[Row]:
    releases, postgres = age.find_systems(run)
    for dimension, variables in ((BY_DEFAULT, None), (WITH_SETTING, SETTING)):
        with age.started(run, releases, postgres, variables=variables) as systems:
            yield from age.grow(run, systems, dimension)
