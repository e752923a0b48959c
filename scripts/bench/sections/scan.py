"""A text search of all LangGraph threads, compared with `ILIKE` over PostgresSaver's tables."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.store.memory import InMemoryStore

from scripts.bench import checkout
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads import short_threads
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers import start_peers

ROUNDS: Final = 5
ILIKE: Final = f"""
select distinct thread_id from checkpoint_blobs
where encode(blob, 'escape') ilike '%{short_threads.RARE_TEXT}%'
"""


def _search(url: str) -> str:
    command = [sys.executable, "-P", "-m", "statehouse.cli", "--url", url]
    command += ["threads", "--search", short_threads.RARE_TEXT]
    return subprocess.run(
        command, env=checkout.environment(), check=True, capture_output=True, text=True
    ).stdout


def _sample(search: Callable[[], str]) -> dict[str, float]:
    started_s = time.monotonic()
    output = search()
    elapsed_s = time.monotonic() - started_s
    if "t0" not in output.split():
        raise BenchmarkError(f"the search did not find the oldest thread: {output}")
    return {"time": elapsed_s}


def measure(run: Run) -> Iterator[Row]:
    threads = range(200 if run.quick else 10_000)
    short_threads.grow(run.directory / "threads", threads)
    node = run.enter(short_threads.idle_copy(run.directory / "threads"))
    samplers = {STATEHOUSE: partial(_sample, partial(_search, node.url))}
    for name, server in start_peers(run, ("postgresql",)).items():
        with PostgresSaver.from_conn_string(server.address) as saver:
            short_threads.write(saver, InMemoryStore(), threads)
        server.query("vacuum analyze")
        samplers[name] = partial(_sample, partial(server.query, ILIKE))
    samples = run.paired(samplers, at_full_load=True)["time"]
    yield Row(f"Search of {len(threads):,} threads for a rare text", "s", samples)
