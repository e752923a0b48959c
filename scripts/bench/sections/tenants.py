"""Benchmarks how much one user's abuse affects another user. Takes about two minutes.

Each abuse gets a new node with TLS and tokens. The victim repeats a put, a get and a scan, first
alone and then during the abuse. The abuser runs in another process, and has a quota of 50 commits
per second: user limits cap the resources that it holds, and quotas cap its rate. With
--forwarded, there are three nodes and the abuser calls a follower.
"""

import argparse
import multiprocessing
import os
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import grpc
import psutil
from statehouse_proto.services import V1_SERVICE

from scripts.bench.results import Row
from scripts.bench.run import Run, log
from statehouse import Grant, Quota, Statehouse, StatehouseError
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.tenant import Tenant, acquire, put, rejection

BASELINE_S: Final = 4.0
ABUSE_S: Final = 12.0
COMMITS_PER_S: Final = 50
OPERATIONS: Final = 100
"""Per commit of the abuser."""
MIB: Final = 1024 * 1024

Connect = Callable[[], Tenant]
Abuse = Callable[[Connect], Iterator[Any]]
"""Yields the calls that it starts. There is a finite number of them."""


def _paced(count: int, duration_s: float) -> Iterator[int]:
    started_s = time.monotonic()
    for number in range(count):
        time.sleep(max(0, started_s + duration_s * number / count - time.monotonic()))
        yield number


def _unread_responses(connect: Connect) -> Iterator[Any]:
    """600 scans of 3 MB at once, on 150 connections."""
    for tenant in [connect() for _ in _paced(150, 2)]:
        for _ in range(4):
            yield tenant.start("Scan", namespace="guest", agent_id="large")


def _streams(connect: Connect) -> Iterator[Any]:
    """8,000 idle watches."""
    tenants = [connect() for _ in range(8)]
    for number in _paced(8000, ABUSE_S - 2):
        yield tenants[number % 8].start("Replay", namespace="guest", agent_id="idle", follow=True)


def _v1_transactions(connect: Connect) -> Iterator[Any]:
    """4,096 transactions that stay open."""
    tenants = [connect() for _ in range(8)]
    for number in _paced(4096, ABUSE_S - 2):
        yield tenants[number % 8].start("BeginTransaction", V1_SERVICE, timeout_ms=900_000)


def _commits(tenant: Tenant, operation: Callable[[str], Any], count: int) -> Iterator[Any]:
    for number in _paced(int(COMMITS_PER_S * ABUSE_S), ABUSE_S):
        yield tenant.commit(*[operation(f"{number}-{index}") for index in range(count)])


def _leases(connect: Connect) -> Iterator[Any]:
    """60,000 leases of a day, with names of 1,000 bytes."""
    return _commits(connect(), lambda name: acquire("guest", name.ljust(1000, "x")), OPERATIONS)


def _expiry_backlog(connect: Connect) -> Iterator[Any]:
    """30,000 values that expire at the same time, and then 30,000 more."""
    due_s = time.monotonic() + ABUSE_S / 2
    return _commits(
        connect(), lambda key: put("guest", key, max(1, due_s - time.monotonic())), OPERATIONS
    )


def _empty_commits(connect: Connect) -> Iterator[Any]:
    """Commits without operations, by a user without permissions."""
    return _commits(connect(), str, 0)


ABUSES: Final[dict[str, Abuse]] = {
    "unread-responses": _unread_responses,
    "streams": _streams,
    "v1-transactions": _v1_transactions,
    "leases": _leases,
    "expiry-backlog": _expiry_backlog,
    "empty-commits": _empty_commits,
}


def _abuse(name: str, address: str, credentials: dict[str, str]) -> Counter[str]:
    """Run an abuse for ABUSE_S, and count the errors that it received."""
    end_s = time.monotonic() + ABUSE_S
    with ExitStack() as stack:
        calls = list(ABUSES[name](lambda: stack.enter_context(Tenant(address, credentials))))
        time.sleep(max(0, end_s - time.monotonic()))
        errors = [call.exception() for call in calls if call.done()]
        return Counter(rejection(error) for error in errors if isinstance(error, grpc.RpcError))


class Sample(NamedTuple):
    """What the victim saw, and the peak memory of the largest node."""

    p99_ms: float
    errors: int
    expiry_s: float
    """The longest lifetime of a value with a TTL of one second."""
    memory_mib: float


def _measure(victim: Statehouse, nodes: list[psutil.Process], duration_s: float) -> Sample:
    calls: list[Callable[[], object]] = [
        lambda: victim.put("a", "k", 1),
        lambda: victim.get("a", "k"),
        lambda: victim.scan_prefix("a", "k"),
    ]
    latencies_s, errors, expiry_s, memory_bytes = [], 0, 0.0, 0
    written_s = time.monotonic()
    end_s = written_s + duration_s
    victim.put("a", "ttl", 1, ttl=1)
    while time.monotonic() < end_s:
        for call in calls:
            started_s = time.monotonic()
            try:
                call()
            except StatehouseError:
                errors += 1
            latencies_s.append(time.monotonic() - started_s)
        expiry_s = max(expiry_s, time.monotonic() - written_s)
        try:
            if victim.get("a", "ttl") is None:
                victim.put("a", "ttl", 1, ttl=1)
                written_s = time.monotonic()
        except StatehouseError:
            errors += 1
        memory_bytes = max(memory_bytes, *[node.memory_info().rss for node in nodes])
        time.sleep(0.005)
    p99_s = statistics.quantiles(latencies_s, n=100, method="inclusive")[-1]
    return Sample(p99_s * 1000, errors, expiry_s, memory_bytes / MIB)


def _prepare(cluster: SecureCluster, name: str) -> str:
    """Create the users and data. Returns the address for the abuser: a follower, if any."""
    with cluster.client() as admin:
        admin.auth.set_role("limited", [], quota=Quota(commits_per_s=COMMITS_PER_S))
        for number in range(3):
            admin.put("large", f"k{number}", os.urandom(1_000_000), namespace="guest")
        followers = [
            node for node in cluster.nodes if node.name != admin.cluster.status().leader_name
        ]
    grants = [] if name == "empty-commits" else [Grant.on("guest/*", "read", "write")]
    cluster.create_user("guest", *grants, roles=["limited"])
    cluster.create_user("victim", Grant.on("default/*", "read", "write"))
    return (followers or cluster.nodes)[0].client_address


def _rows(run: Run, name: str, pool: ProcessPoolExecutor) -> Iterator[Row]:
    with SecureCluster(run.directory / name, nodes=3 if run.options.forwarded else 1) as cluster:
        address = _prepare(cluster, name)
        nodes = [psutil.Process(node.pid()) for node in cluster.nodes]
        with cluster.client("victim") as victim:
            _measure(victim, nodes, 0.5)  # Warm up.
            usual = _measure(victim, nodes, BASELINE_S)
            abuse = pool.submit(_abuse, name, address, cluster.credentials("guest"))
            during = _measure(victim, nodes, ABUSE_S)
        log(f"{name}: the abuser's errors were {dict(abuse.result())}")
    for field, metric, unit in (
        ("errors", "the victim's errors", ""),
        ("p99_ms", "the victim's p99", "ms"),
        ("expiry_s", "lifetime of a 1 s TTL", "s"),
        ("memory_mib", "node memory", "MiB"),
    ):
        samples = {"During the abuse": [getattr(during, field)], "Before": [getattr(usual, field)]}
        yield Row(f"{name}: {metric}", unit, samples)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--abuses", nargs="+", choices=ABUSES, default=list(ABUSES))
    parser.add_argument("--forwarded", action="store_true", help="the abuser calls a follower")


def measure(run: Run) -> Iterator[Row]:
    pool = run.enter(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
    pool.submit(put, "", "").result()  # Finish its imports before measuring.
    for name in run.options.abuses:
        yield from _rows(run, name, pool)
