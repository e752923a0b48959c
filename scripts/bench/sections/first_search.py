"""A new worker's semantic search of many chunks, measured as in the section `age`.

PostgreSQL has no vector index here, so both systems rank exactly. The target that is relative to
0.15.0 needs `--release` with its commit.
"""

from collections.abc import Iterator
from typing import Final

from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.sections import age

ROUNDS: Final = 3
BASELINE: Final = f"{STATEHOUSE} 0.15.0"
CHUNKS_PER_CALL: Final = 2000


def measure(run: Run) -> Iterator[Row]:
    count = 500 if run.quick else 20_000
    title = f"{count:,} chunks"
    with age.started(run, *age.find_systems(run)) as systems:
        log(title)
        age.call_all(systems, "connect")
        for start in range(0, count, CHUNKS_PER_CALL):
            age.call_all(systems, "add_chunks", start, min(count, start + CHUNKS_PER_CALL))
        age.settle(systems)
        plain = age.cold_calls(run, systems, "search_chunks", repeat=True)
        filtered = age.cold_calls(run, systems, "search_chunks_of_a_file")
    yield Row(f"{title}: a first search", "ms", plain["ms"], Target(0.25, BASELINE))
    yield Row(f"{title}: what it receives", "MB", plain["MB"], Target(0.2))
    yield Row(f"{title}: a first search with a filter", "ms", filtered["ms"])
    yield Row(f"{title}: a search, repeated", "ms", plain["repeated ms"])
