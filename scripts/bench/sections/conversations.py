"""The latency of a LangGraph turn as its conversation grows, with a warm and a cold saver."""

import argparse
from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.conversations import conversation
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import POSTGRESQL, start_peers, start_statehouse
from scripts.bench.timing import percentile
from scripts.bench.workers import Load

LENGTHS: Final = (10, 50, 200, 500)
PAIRS_PER_SAMPLE: Final = 3
ROUNDS: Final = 5
TARGETS: Final = {(50, "warm"): 1.0, (200, "warm"): 0.6, (200, "cold"): 1.25}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--lengths", nargs="+", type=int, help="conversations: numbers of turns")
    parser.add_argument("--no-delta", action="store_true", help="conversations: skip DeltaChannel")


def _sample(load: Load, length: int) -> dict[str, float]:
    (latencies_ms,) = load.call("measure", length, PAIRS_PER_SAMPLE)
    return {saver: percentile(values, 0.5) for saver, values in latencies_ms.items()}


def measure(run: Run) -> Iterator[Row]:
    servers = {STATEHOUSE: start_statehouse(run)} | start_peers(run, ("postgresql",))
    variants = {"": False} if run.options.no_delta else {"": False, " with DeltaChannel": True}
    # A process each, so that one column's garbage is not collected in another's time.
    loads = {
        name + suffix: Load(workers.start(run), conversation, server.endpoint(), delta)
        for suffix, delta in variants.items()
        for name, server in servers.items()
    }
    for length in sorted(run.options.lengths or (LENGTHS[:2] if run.quick else LENGTHS)):
        for load in loads.values():
            load.begin("grow", length)
        for load in loads.values():
            load.results()
        samplers = {name: partial(_sample, load, length) for name, load in loads.items()}
        for saver, samples in run.paired(samplers).items():
            bound = TARGETS.get((length, saver))
            title = f"Conversation of {length} turns: a turn, {saver} saver"
            yield Row(title, "ms", samples, bound and Target(bound, POSTGRESQL))
