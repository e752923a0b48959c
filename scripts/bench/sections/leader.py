"""The leader's CPU time for the turn of a support agent, compared with a release."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from scripts.bench import checkout, workers
from scripts.bench.loads.support_agent import TURNS_PER_SUMMARY, support_agents
from scripts.bench.results import Row, Target
from scripts.bench.run import Run, log
from scripts.bench.sections.turn import sample_support
from scripts.bench.servers import start_statehouse
from scripts.bench.workers import Load

ROUNDS: Final = 12


def measure(run: Run) -> Iterator[Row]:
    sources = checkout.beside_release(run)
    servers = {name: start_statehouse(run, source=source) for name, source in sources.items()}
    # With this many threads, every sample has one summary.
    threads = 2 if run.quick else TURNS_PER_SUMMARY
    loads = {
        name: Load(workers.start(run, 1, sources[name]), support_agents, server.endpoint(), threads)
        for name, server in servers.items()
    }
    log("filling the threads")
    workers.call_all(loads.values(), "prepare")
    samplers = {name: partial(sample_support, loads[name], servers[name]) for name in servers}
    samples = run.paired(samplers, at_full_load=True)["leader_ms"]
    yield Row("Support agent: leader CPU per turn", "ms", samples, Target(0.95, checkout.RELEASE))
