"""What it costs a node to purge trimmed history, and the commit latency meanwhile.

Three nodes hold agents of 100 values, of which retention trims one in a hundred. Their date is
then moved to each node's due time in turn, so that one purges at a time, as in production.
"""

import argparse
import json
import os
import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Final, NamedTuple
from uuid import uuid4

import psutil
from statehouse_server.core.limits import PURGE_DEADLINE_DAYS_DEFAULT
from statehouse_server.node.purge_schedule import FILE_NAME, due_us

from scripts.bench import checkout, servers
from scripts.bench.errors import BenchmarkError
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run, log
from scripts.bench.servers.statehouse import StatehouseCluster
from scripts.bench.timing import Timer, elapsed_ms, percentile
from statehouse import Statehouse

ROUNDS: Final = 1
DAY_S: Final = 86_400
VALUE_BYTES: Final = 4096
KEYS_PER_AGENT: Final = 100
COMMITS_PER_S: Final = 100
WAIT_S_MAX: Final = 1800
_SITE_CUSTOMIZE: Final = """
import mmap, struct, time
with open({path!r}, "rb") as file:
    offset = mmap.mmap(file.fileno(), 8, access=mmap.ACCESS_READ)
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + struct.unpack("q", offset)[0] * 10**9
from statehouse_server.node import clock_jumps
clock_jumps._DISTRUST_US = 0
"""
"""Lets the benchmark move the date of running nodes, which then trust it at once."""


class _Period(NamedTuple):
    """What one node used while a client committed, and the latencies of those commits."""

    seconds: float
    cpu_s: float
    written_bytes: float
    latencies_ms: list[float]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--store-mb", type=int, default=0, help="of each node; default: 1000")


def _set_date(file: Path, unix_time_s: float) -> None:
    with file.open("r+b") as out:
        out.write(int(unix_time_s - time.time()).to_bytes(8, "little"))


def _table_mb(cluster: StatehouseCluster) -> float:
    files = list((cluster.directory / "n0").rglob("*.sst"))
    return sum(file.stat().st_size for file in files if file.exists()) / 1e6


def _fill(cluster: StatehouseCluster, size_mb: int) -> None:
    """Write agents whose values compress to about half, and remove one in a hundred."""
    generator, agents = random.Random(0), []
    with Statehouse(cluster.url, timeout=120, credentials="") as client:
        client.retention.set(agents="chat/", max_age=timedelta(hours=12))
        for _ in range(size_mb * 10**6 // (KEYS_PER_AGENT * VALUE_BYTES // 2)):
            agents.append(f"chat/{generator.getrandbits(64):016x}")
            with client.begin_transaction() as tx:
                for number in range(KEYS_PER_AGENT):
                    tx.write(agents[-1], f"k{number}", generator.randbytes(VALUE_BYTES // 2) * 2)
        for agent in agents[::100]:
            client.remove_agent(agent)


def _wait_for_pass(cluster: StatehouseCluster) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    with Statehouse(cluster.url, timeout=120, credentials="") as client:
        while time.monotonic() < deadline_s:
            time.sleep(1)
            age_s = client.cluster.status(
                client.cluster.status().leader_address
            ).retention_pass_age_s
            if age_s is not None and age_s < DAY_S / 24:
                return
    raise BenchmarkError("retention did not finish its pass")


def _commit_until(cluster: StatehouseCluster, node: int, is_over: Callable[[], bool]) -> _Period:
    process, latencies_ms = psutil.Process(cluster.pids[node]), []
    with Statehouse(cluster.url, credentials="") as client:
        client.head()
        cpu_s, written_bytes = sum(process.cpu_times()[:2]), process.io_counters().write_chars
        with Timer() as timer:
            deadline_s = time.monotonic() + WAIT_S_MAX
            while not is_over():
                if time.monotonic() > deadline_s:
                    raise BenchmarkError(f"n{node} did not finish its purge")
                latencies_ms.append(elapsed_ms(client.put, "writer", uuid4().hex, "x" * 200))
                time.sleep(max(0, 1 / COMMITS_PER_S - latencies_ms[-1] / 1000))
    cpu_s = sum(process.cpu_times()[:2]) - cpu_s
    written_bytes = process.io_counters().write_chars - written_bytes
    return _Period(timer.seconds, cpu_s, written_bytes, latencies_ms)


def _around_purge(
    run: Run, cluster: StatehouseCluster, node: int, make_due: Callable[[], None]
) -> tuple[_Period, _Period]:
    """Return a period without a purge, and that of a node's purge."""
    node_log, end_s = cluster.directory / f"n{node}.log", time.monotonic() + run.seconds(10)
    before = _commit_until(cluster, node, lambda: time.monotonic() > end_s)
    if "Purging trimmed history" in node_log.read_text():
        raise BenchmarkError("two nodes were due at nearly the same time; run it again")
    make_due()
    return before, _commit_until(cluster, node, lambda: "was purged" in node_log.read_text())


def measure(run: Run) -> Iterator[Row]:
    size_mb = run.options.store_mb or (20 if run.quick else 1000)
    date = run.directory / "offset"
    date.write_bytes(bytes(8))
    (run.directory / "sitecustomize.py").write_text(_SITE_CUSTOMIZE.format(path=str(date)))
    path = os.pathsep.join([str(run.directory), checkout.environment()["PYTHONPATH"]])
    cluster = servers.start_statehouse(run, variables={"PYTHONPATH": path})
    log(f"writing {size_mb:,} MB")
    _fill(cluster, size_mb)
    log("waiting for retention")
    _set_date(date, time.time() + 2 * DAY_S)
    _wait_for_pass(cluster)
    record = cluster.directory / "n0" / "state" / FILE_NAME
    time.sleep(3)  # A node writes it within a second.
    trimmed_at_s = json.loads(record.read_bytes())["since_us"] / 1e6
    # The daily pass would otherwise run beside the first purge.
    _set_date(date, trimmed_at_s + 4.98 * DAY_S)
    _wait_for_pass(cluster)

    with Statehouse(cluster.url, credentials="") as client:
        members = client.cluster.status().members
    deadline_us = PURGE_DEADLINE_DAYS_DEFAULT * DAY_S * 10**6
    due_s = {int(each.name[1:]): due_us(each.node_uuid, deadline_us) / 1e6 for each in members}
    leader, title = cluster.leader(), f"Purge of {_table_mb(cluster):,.0f} MB"
    costs: dict[tuple[str, str], list[float]] = defaultdict(list)
    latencies_ms: dict[str, list[float]] = defaultdict(list)
    for node in sorted(due_s, key=due_s.__getitem__):
        log(f"purging n{node}")
        before, during = _around_purge(
            run, cluster, node, lambda node=node: _set_date(date, trimmed_at_s + due_s[node] + 1)
        )
        # What the commits alone would have used in that time does not count.
        share = during.seconds / before.seconds
        costs["time", "s"].append(during.seconds)
        costs["CPU time", "s"].append(during.cpu_s - share * before.cpu_s)
        written_bytes = during.written_bytes - share * before.written_bytes
        costs["bytes written", "MB"].append(written_bytes / 1e6)
        latencies_ms["leader" if node == leader else "follower"] += during.latencies_ms
        latencies_ms["none"] += before.latencies_ms
    if cluster.leader() != leader:
        raise BenchmarkError("the leader has changed during a purge")

    for (name, unit), samples in costs.items():
        yield Row(f"{title}, one node: {name}", unit, {STATEHOUSE: samples})
    for role in ("leader", "follower"):
        for name, fraction in (("p50", 0.5), ("p99", 0.99), ("max", 1.0)):
            columns = {
                STATEHOUSE: [percentile(latencies_ms[role], fraction)],
                "without a purge": [percentile(latencies_ms["none"], fraction)],
            }
            yield Row(f"Commit while a {role} purges: {name}", "ms", columns)
