"""What new workers that search a large store do to another client's commits, on three nodes."""

import random
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

import numpy as np

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.conversations import ENGLISH
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers import start_statehouse
from scripts.bench.servers.statehouse import StatehouseCluster
from scripts.bench.timing import elapsed_ms, percentile
from statehouse import Embedder, Statehouse

ROUNDS: Final = 3
ALONE: Final = "Statehouse without them"
SEARCHERS: Final = 8
DIMS: Final = 1536
CHUNK_CHARS: Final = 900
CHUNKS_PER_COMMIT: Final = 250
PAUSE_S_MAX: Final = 0.05
"""The bystander's pauses vary, so that its commits find the node both busy and idle."""
IDLE_CPU_SHARE: Final = 0.15
IDLE_WAIT_S_MAX: Final = 60
TIMEOUT_S: Final = 120

EMBEDDER: Final = Embedder(
    lambda texts: np.random.default_rng().random((len(texts), DIMS)) - 0.5, model="test", dims=DIMS
)


def _fill(url: str, count: int) -> None:
    with Statehouse(url, timeout=TIMEOUT_S) as client:
        for start in range(0, count, CHUNKS_PER_COMMIT):
            offsets = random.choices(range(len(ENGLISH) - CHUNK_CHARS), k=CHUNKS_PER_COMMIT)
            chunks = EMBEDDER.embed_many(ENGLISH[at : at + CHUNK_CHARS] for at in offsets)
            with client.begin_transaction() as transaction:
                for number, chunk in enumerate(chunks, start):
                    transaction.put("chunks", f"c{number:06}", chunk)


def _wait_until_idle(cluster: StatehouseCluster) -> None:
    """Compactions after the load would slow whichever sample comes first."""
    clock = cpu_clock(cluster.pids)
    for _ in range(IDLE_WAIT_S_MAX):
        before_s = clock()
        time.sleep(1)
        if clock() - before_s < IDLE_CPU_SHARE:
            return
    log("the nodes are still busy; measuring anyway")


def _search_until(url: str, is_over: threading.Event) -> None:
    while not is_over.is_set():
        with Statehouse(url) as client:
            if len(client.search("chunks", "a query", embedder=EMBEDDER, mode="semantic")) != 10:
                raise BenchmarkError("a search lacks hits")


def _term(client: Statehouse, url: str) -> int:
    return max(client.cluster.status(address).term for address in url.split(","))


def _sample(url: str, duration_s: float, searchers: int) -> dict[str, float]:
    is_over, latencies_ms = threading.Event(), []
    with Statehouse(url) as client, ThreadPoolExecutor(SEARCHERS) as pool:
        client.put("bystander", "counter", 0)
        first_term = _term(client, url)
        searches = [pool.submit(_search_until, url, is_over) for _ in range(searchers)]
        try:
            end_s = time.monotonic() + duration_s
            while time.monotonic() < end_s:
                latencies_ms.append(elapsed_ms(client.put, "bystander", "counter", 1))
                time.sleep(random.uniform(0, PAUSE_S_MAX))
        finally:
            is_over.set()
        for search in searches:
            search.result()
        return {
            "p50": percentile(latencies_ms, 0.5),
            "p99": percentile(latencies_ms, 0.99),
            "elections": _term(client, url) - first_term,
        }


def measure(run: Run) -> Iterator[Row]:
    count = 5000 if run.quick else 200_000
    cluster = start_statehouse(run)
    log(f"{count:,} chunks")
    _fill(cluster.url, count)
    _wait_until_idle(cluster)
    log("searching")
    sample = partial(_sample, cluster.url, run.seconds(25))
    samplers = {STATEHOUSE: partial(sample, SEARCHERS), ALONE: partial(sample, 0)}
    samples = run.paired(samplers, at_full_load=True)
    title = f"Beside {SEARCHERS} first searches of {count:,} chunks"
    yield Row(f"{title}: a commit, p50", "ms", samples["p50"])
    yield Row(f"{title}: a commit, p99", "ms", samples["p99"], Target(1.5, ALONE))
    yield Row.single(f"{title}: elections", "", sum(samples["elections"][STATEHOUSE]), Target(0))
