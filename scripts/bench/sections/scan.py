"""A text search of LangGraph threads without a hit, compared with an older commit."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from scripts.bench import checkout
from scripts.bench.machine import cpu_s
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import ROOT, Run
from scripts.bench.servers.statehouse import SingleNode

BASELINE: Final = "d988720e"
"""The last commit whose text search decoded every thread."""
_FILL: Final = """
import asyncio, sys
from scripts.bench.sections.threads import fill
asyncio.run(fill(sys.argv[1], int(sys.argv[2])))
"""


def _python(source: Path, *arguments: str) -> str:
    """Run Python with the Statehouse of a checkout, and return its standard error."""
    command, environment = [sys.executable, "-P", *arguments], checkout.environment(source)
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(result.stderr)
    return result.stderr


def _sample_miss(server: SingleNode, source: Path, count: int) -> dict[str, float]:
    def used_s() -> float:
        times = os.times()
        return cpu_s(server.pids) + times.children_user + times.children_system

    before_s = used_s()
    summary = _python(
        source, "-m", "statehouse.cli", "--url", server.url, "threads", "--search=zebra"
    )
    if f"Found in 0 of {count:,} threads." not in summary:
        raise RuntimeError(f"the search did not cover {count} threads: {summary}")
    return {"cpu_s": used_s() - before_s}


def measure(run: Run) -> Iterator[Row]:
    count, old = 200 if run.quick else 2000, f"commit {BASELINE}"
    sources = {STATEHOUSE: ROOT, old: checkout.export(BASELINE, run.directory / "baseline")}
    nodes = {
        name: run.enter(SingleNode(run.directory / f"node-{number}", source))
        for number, (name, source) in enumerate(sources.items())
    }
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda x: _python(sources[x], "-c", _FILL, nodes[x].url, str(count)), nodes))
    samplers = {name: partial(_sample_miss, nodes[name], sources[name], count) for name in nodes}
    samples = run.paired(samplers, at_full_load=True)["cpu_s"]
    title = f"Search of {count:,} threads without a hit: CPU of the CLI and the node"
    yield Row(title, "s", samples, Target(0.1, old))
