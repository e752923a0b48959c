"""A page of 10 results from LangGraph's store and saver, in a large and a small collection."""

import argparse
from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import workers
from scripts.bench.loads.langgraph import LISTINGS, listings
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import POSTGRESQL, start_peers, start_statehouse
from scripts.bench.timing import percentile
from scripts.bench.workers import Load

FEW: Final = 100
AMONG_FEW: Final = f"Statehouse among {FEW}"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--listings", nargs="+", choices=LISTINGS, default=list(LISTINGS))


def _sample(load: Load, listing: str, duration_s: float) -> dict[str, float]:
    ((first_s, *later_s),) = load.call("measure", listing, duration_s)
    return {"first_ms": first_s * 1000, "later_ms": percentile(later_s, 0.5) * 1000}


def measure(run: Run) -> Iterator[Row]:
    many = 500 if run.quick else 10_000
    servers = {STATEHOUSE: start_statehouse(run), AMONG_FEW: start_statehouse(run)}
    servers |= start_peers(run, ("postgresql",))
    process = workers.start(run)
    loads = {}
    for name, server in servers.items():
        loads[name] = Load(process, listings, server.endpoint(), FEW if name == AMONG_FEW else many)
        loads[name].call("fill", run.options.listings)
    if POSTGRESQL in servers:
        servers[POSTGRESQL].query("analyze")  # As autovacuum soon would.
    target = Target(2, AMONG_FEW)
    for listing in run.options.listings:
        samples = run.paired(
            {name: partial(_sample, loads[name], listing, run.seconds(0.25)) for name in loads}
        )
        title = f"Page of 10 among {many:,}: {listing}"
        yield Row(f"{title}, a client's first call", "ms", samples["first_ms"], target)
        yield Row(f"{title}, later calls", "ms", samples["later_ms"], target)
