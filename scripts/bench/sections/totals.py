"""The console's thread list with its total, compared with a release."""

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from urllib.parse import urljoin
from urllib.request import OpenerDirector

from scripts.bench import checkout, workers
from scripts.bench.loads.langgraph import listings
from scripts.bench.results import Row, Target
from scripts.bench.run import Run, log
from scripts.bench.sections import threads
from scripts.bench.sections.chat import console
from scripts.bench.servers.statehouse import SingleNode
from scripts.bench.timing import p50_ms
from scripts.bench.workers import Load

ROUNDS: Final = 6
ROWS: Final = 25
BASELINE: Final = "0.4.0"
BASELINE_COMMIT: Final = "37006ea3"


def _load_list(browser: OpenerDirector, address: str) -> None:
    with browser.open(urljoin(address, "/threads")) as response:
        page = response.read()
    if page.count(b"<tr data-agent") != ROWS or b"More than 1,000 threads" not in page:
        raise RuntimeError(f"the list does not show {ROWS} threads and their total")


def _sample(*login: Any) -> dict[str, float]:
    return {"ms": p50_ms(partial(_load_list, *login), threads.PAGES_PER_SAMPLE)}


def measure(run: Run) -> Iterator[Row]:
    count = 1100 if run.quick else 10_000
    sources = checkout.beside_release(run, BASELINE, BASELINE_COMMIT)
    nodes = {
        name: run.enter(SingleNode(run.directory / f"node-{number}", source))
        for number, (name, source) in enumerate(sources.items())
    }
    log("filling the threads")
    loads = [
        Load(workers.start(run, 1, sources[name]), listings, node.endpoint(), count)
        for name, node in nodes.items()
    ]
    workers.call_all(loads, "fill", ["list threads"])
    samplers = {}
    for name, node in nodes.items():
        # Only the newest threads are shown, so only they need a real turn.
        asyncio.run(threads.fill(node.url, threads.FEW))
        samplers[name] = partial(_sample, *run.enter(console(node.url, sources[name])))
    samples = run.paired(samplers, at_full_load=True)["ms"]
    title = f"Console among {count:,} threads: thread list with its total"
    yield Row(title, "ms", samples, Target(0.4, BASELINE))
