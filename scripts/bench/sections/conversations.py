"""The latency of a LangGraph turn as its conversation grows, with a warm and a cold saver."""

import argparse
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.conversations import conversations
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers import POSTGRESQL, start_peers, start_statehouse
from scripts.bench.servers.base import Server
from scripts.bench.workers import Load

LENGTHS: Final = (10, 50, 200)
DELTA_LENGTH: Final = 180
"""Its measured turns lie between two of the channel's snapshots, which are 50 turns apart."""
THREADS: Final = 2
ROUNDS: Final = 12
"""A round adds three turns to each thread. More would make the longest threads start again."""
RESTARTS: Final = 3
TARGETS: Final = {
    ("200 turns", "warm"): Target(0.75, POSTGRESQL),
    ("200 turns", "cold"): Target(1.35, POSTGRESQL),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--lengths", nargs="+", type=int, help="conversations: numbers of turns")
    parser.add_argument("--no-delta", action="store_true", help="conversations: skip DeltaChannel")


def _sample(load: Load, length: int) -> dict[str, float]:
    return load.call("measure", length)[0]


def _turns(run: Run, loads: Mapping[str, Load], length: int, variant: str = "") -> Iterator[Row]:
    title = f"{length} turns{variant}"
    log(title)
    workers.call_all(loads.values(), "grow", length)
    samplers = {name: partial(_sample, load, length) for name, load in loads.items()}
    for saver, samples in run.paired(samplers, at_full_load=True).items():
        target = TARGETS.get((title, saver))
        yield Row(f"Conversation of {title}: a turn, {saver} saver", "ms", samples, target)


def _sample_restart(load: Load, server: Server) -> dict[str, float]:
    server.restart()
    return load.call("load_twice")[0]


def measure(run: Run) -> Iterator[Row]:
    servers: dict[str, Server] = {STATEHOUSE: start_statehouse(run)}
    servers |= start_peers(run, ("postgresql",))
    # A process each, so that one column's garbage is not collected in another's time.
    processes = {name: workers.start(run) for name in servers}

    def open_loads(*, delta: bool) -> dict[str, Load]:
        return {
            name: Load(processes[name], conversations, server.endpoint(), THREADS, delta)
            for name, server in servers.items()
        }

    loads = open_loads(delta=False)
    lengths = sorted(run.options.lengths or (LENGTHS[:1] if run.quick else LENGTHS))
    for length in lengths:
        yield from _turns(run, loads, length)
    if not run.options.no_delta:
        length = LENGTHS[0] if run.quick else DELTA_LENGTH
        yield from _turns(run, open_loads(delta=True), length, " with DeltaChannel")

    log("restarting the servers")
    samplers = {name: partial(_sample_restart, loads[name], servers[name]) for name in servers}
    for which, samples in run.paired(samplers, at_full_load=True, rounds_max=RESTARTS).items():
        title = f"Conversation of {lengths[-1]} turns: {which} load after a restart"
        yield Row(title, "ms", samples)
