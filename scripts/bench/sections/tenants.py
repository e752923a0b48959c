"""Benchmarks how much one user's abuse affects another user. Takes about three minutes per round.

Each abuse gets two new clusters with TLS and tokens, each with a victim in its own process. Only
one is abused. The other is the control: it shows what the abuse costs a user who shares nothing
with the abuser but the machine's CPUs and disk.

A victim starts 100 calls per second (puts, gets and scans) on a fixed schedule, without waiting for
earlier calls, so a stall counts for every call that it delays. The usual p99 comes from both
victims before the abuse, and from the control after it. The abuse ends when the abuser closes its
connections, which cancels all its calls at once. The p99 is reported with and without that.

The abuser runs in another process, and has a quota of 50 commits per second: user limits cap the
resources that it holds, and quotas cap its rate. With --forwarded, each cluster has three nodes and
the abuser calls a follower.
"""

import argparse
import gc
import itertools
import multiprocessing
import os
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

import grpc
import psutil
from statehouse.models import Grant, Quota
from statehouse_proto.services import V1_SERVICE

from scripts.bench.results import Row, Target
from scripts.bench.run import Run, log
from scripts.bench.timing import percentile
from statehouse import Statehouse, StatehouseError
from tests.helpers.secure_cluster import SecureCluster
from tests.helpers.tenant import Tenant, acquire, put, rejection

BASELINE_S: Final = 4.0
ABUSE_S: Final = 12.0
DISCONNECT_S: Final = 1.0
"""How long to measure after the abuser has closed its connections, and so ended all its calls."""
WARM_UP_S: Final = 0.5
VICTIM_CALLS_PER_S: Final = 100
VICTIM_THREADS: Final = 64
COMMITS_PER_S: Final = 50
OPERATIONS: Final = 100
"""Per commit of the abuser."""
MIB: Final = 1024 * 1024

Connect = Callable[[], Tenant]
Abuse = Callable[[Connect], Iterator[Any]]
"""Starts a finite number of calls, and yields each."""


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


def _abuse(name: str, address: str, credentials: dict[str, str], running: Path) -> Counter[str]:
    """Run an abuse for at least ABUSE_S, and count the errors that it received.

    Deletes the file `running` once its connections are closed.
    """
    time.sleep(WARM_UP_S)
    end_s = time.monotonic() + ABUSE_S
    with ExitStack() as stack:
        stack.callback(running.unlink)
        calls = list(ABUSES[name](lambda: stack.enter_context(Tenant(address, credentials))))
        time.sleep(max(0, end_s - time.monotonic()))
        errors = [call.exception() for call in calls if call.done()]
        return Counter(rejection(error) for error in errors if isinstance(error, grpc.RpcError))


class Victim(NamedTuple):
    """How a worker process reaches a cluster."""

    addresses: list[str]
    credentials: Path
    pids: list[int]


class Sample(NamedTuple):
    """What a victim saw, and the peak memory of the largest node."""

    latencies_s: list[float]
    errors: int
    expiry_s: float
    """The longest lifetime of a value with a TTL of one second."""
    memory_mib: float


class _ExpiryProbe:
    """Writes a value with a TTL of one second whenever the previous one has expired."""

    def __init__(self, client: Statehouse) -> None:
        self._client = client
        self.longest_s = 0.0
        self._write()

    def _write(self) -> None:
        self._written_s = time.monotonic()
        self._client.put("a", "ttl", 1, ttl=1)

    def poll(self) -> None:
        self.longest_s = max(self.longest_s, time.monotonic() - self._written_s)
        if self._client.get("a", "ttl") is None:
            self._write()


def _timed(call: Callable[[], object], due_s: float) -> tuple[float, bool]:
    """Returns the seconds from `due_s` until the call ends, and whether it failed."""
    try:
        call()
    except StatehouseError:
        return time.monotonic() - due_s, True
    return time.monotonic() - due_s, False


def _schedule(duration_s: float, running: Path | None) -> Iterator[int]:
    """Number the calls of `duration_s`, and until DISCONNECT_S after `running` is deleted."""
    numbers = itertools.count()
    yield from itertools.islice(numbers, int(duration_s * VICTIM_CALLS_PER_S))
    if running is not None:
        # The abuser may be behind its schedule, and its disconnect must still be measured.
        while running.exists():
            yield next(numbers)
        yield from itertools.islice(numbers, int(DISCONNECT_S * VICTIM_CALLS_PER_S))


def _measure(victim: Victim, duration_s: float, running: Path | None = None) -> Sample:
    """Warm up for WARM_UP_S, then make the calls of `_schedule`."""
    started_s = time.monotonic() + WARM_UP_S
    gc.freeze()  # A full collection would pause the victim itself for 100 ms.
    nodes = [psutil.Process(pid) for pid in victim.pids]
    futures, memory_bytes = [], 0
    with (
        Statehouse(victim.addresses, credentials=victim.credentials) as client,
        ThreadPoolExecutor(VICTIM_THREADS) as threads,
    ):
        probe = _ExpiryProbe(client)
        calls: list[Callable[[], object]] = [
            lambda: client.put("a", "k", 1),
            lambda: client.get("a", "k"),
            lambda: client.scan_prefix("a", "k"),
            probe.poll,
        ]
        for call in calls * 5:
            call()
        started_s = max(started_s, time.monotonic())
        for number in _schedule(duration_s, running):
            due_s = started_s + number / VICTIM_CALLS_PER_S
            if number % 10 == 0:
                memory_bytes = max(memory_bytes, *[node.memory_info().rss for node in nodes])
            time.sleep(max(0, due_s - time.monotonic()))
            futures.append(threads.submit(_timed, calls[number % len(calls)], due_s))
    latencies_s, failures = zip(*[future.result() for future in futures], strict=True)
    return Sample(list(latencies_s), sum(failures), probe.longest_s, memory_bytes / MIB)


def _p99_ms(latencies_s: list[float]) -> float:
    return percentile(latencies_s, 0.99) * 1000


def _prepare(cluster: SecureCluster, name: str) -> str:
    """Create the users and data. Returns the address for the abuser: a follower, if any."""
    with cluster.client() as admin:
        admin.auth.set_role("limited", [], quota=Quota(commits_per_s=COMMITS_PER_S))
        for number in range(3):
            admin.with_options(namespace="guest").put("large", f"k{number}", os.urandom(1_000_000))
        followers = [
            node for node in cluster.nodes if node.name != admin.cluster.status().leader_name
        ]
    grants = [] if name == "empty-commits" else [Grant.on("guest/*", "read", "write")]
    cluster.create_user("guest", *grants, roles=["limited"])
    cluster.create_user("victim", Grant.on("default/*", "read", "write"))
    return (followers or cluster.nodes)[0].client_address


@contextmanager
def _cluster(run: Run, name: str) -> Iterator[tuple[Victim, Callable[[Path], Counter[str]]]]:
    """Start a cluster. Yields its victim, and a function that abuses it."""
    directory = Path(tempfile.mkdtemp(dir=run.directory))
    with SecureCluster(directory, nodes=3 if run.options.forwarded else 1) as cluster:
        address = _prepare(cluster, name)
        victim = Victim(
            [node.client_address for node in cluster.nodes],
            directory / "certs/victim.toml",
            [node.pid() for node in cluster.nodes],
        )
        yield victim, partial(_abuse, name, address, cluster.credentials("guest"))


class Round(NamedTuple):
    """The result of running one abuse once."""

    usual_p99_ms: float
    abused: Sample
    control: Sample


def _round(run: Run, name: str, pool: ProcessPoolExecutor) -> Round:
    baseline = partial(_measure, duration_s=BASELINE_S)
    with _cluster(run, name) as (bystander, _):
        with _cluster(run, name) as (victim, abuse):
            victims = victim, bystander
            baseline_samples = list(pool.map(baseline, victims))
            running = victim.credentials.with_name("abuse-running")
            running.touch()
            errors = pool.submit(abuse, running)
            abused, control = pool.map(
                partial(_measure, duration_s=ABUSE_S, running=running), victims
            )
            log(f"{name}: the abuser's errors were {dict(errors.result())}")
        # Not on the abused cluster, whose remaining work would raise the baseline.
        baseline_samples.append(pool.submit(baseline, bystander).result())
    latencies_s = [latency_s for sample in baseline_samples for latency_s in sample.latencies_s]
    return Round(_p99_ms(latencies_s), abused, control)


def _rows(name: str, rounds: list[Round]) -> Iterator[Row]:
    def columns(metric: Callable[[Sample], float]) -> dict[str, list[float]]:
        return {
            "Abused": [metric(result.abused) for result in rounds],
            "Control": [metric(result.control) for result in rounds],
        }

    usual_ms = {"Usual": [result.usual_p99_ms for result in rounds]}
    end = int(ABUSE_S * VICTIM_CALLS_PER_S)
    for window, p99s_ms in (
        ("before", columns(lambda sample: _p99_ms(sample.latencies_s[:end]))),
        ("including", columns(lambda sample: _p99_ms(sample.latencies_s))),
    ):
        label = f"{name}: p99 {window} the disconnect"
        yield Row(label, "ms", p99s_ms | usual_ms, Target(3, "Usual"))
    for metric_name, unit, metric, target in (
        ("errors", "", attrgetter("errors"), Target(0)),
        ("node memory", "MiB", attrgetter("memory_mib"), Target(400)),
        ("lifetime of a 1 s TTL", "s", attrgetter("expiry_s"), None),
    ):
        yield Row(f"{name}: {metric_name}", unit, columns(metric), target)
    slowest_ms = columns(lambda sample: max(sample.latencies_s) * 1000)
    yield Row(f"{name}: slowest call", "ms", slowest_ms)


def _idle(duration_s: float) -> None:
    """Occupy a worker process, which must import this module first."""
    time.sleep(duration_s)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--abuses", nargs="+", choices=ABUSES, default=list(ABUSES))
    parser.add_argument(
        "--forwarded", action="store_true", help="connect the abusive client to a follower"
    )


def measure(run: Run) -> Iterator[Row]:
    pool = run.enter(ProcessPoolExecutor(3, multiprocessing.get_context("spawn")))
    list(pool.map(_idle, [1.0] * 3))  # Start all three processes before measuring.
    for name in run.options.abuses:
        yield from _rows(name, [_round(run, name, pool) for _ in range(run.rounds)])
