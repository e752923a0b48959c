"""The capacity phases. Each starts and ends with the large store as a running one-node cluster."""

import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

import psutil

from scripts.bench import machine
from scripts.bench.errors import BenchmarkError
from scripts.bench.results import Row, Target
from scripts.bench.run import ROOT, Run
from scripts.bench.sections.capacity.dataset import STATE_KEY, TURNS, WRITES_PER_TURN, Dataset
from scripts.bench.sections.capacity.monitor import memory_mib, monitored
from scripts.bench.sections.capacity.store import Progress, Store
from scripts.bench.timing import p50_ms
from statehouse import Statehouse

_LATENCY_CALLS: Final = 200
_READS_PER_CLIENT: Final = 30
_MEMORY_TARGET: Final = Target(500)
_ERASURE_TIMEOUT_S: Final = 6 * 60 * 60
_PIPE_BYTES: Final = 1024 * 1024


class Setup(NamedTuple):
    run: Run
    large: Store
    small: Store
    clients: int


def size(setup: Setup) -> Iterator[Row]:
    dataset, files = setup.large.dataset, setup.large.table_files()
    yield Row.single("Store: size on disk", "GB", sum(files.values()) / 1e9)
    yield Row.single("Store: table files", "", len(files))
    yield Row.single("Store: agents", "", dataset.threads)
    yield Row.single("Store: commits", "", dataset.commits)


def restart(setup: Setup) -> Iterator[Row]:
    """Kill the node, and measure from its next start until it serves a read."""
    store = setup.large
    store.cluster.kill(store.node.number)
    store.evict_from_page_cache()
    started_s = time.monotonic()
    store.start()
    seconds, pid = time.monotonic() - started_s, store.node.pid()
    yield Row.single("Restart after a crash: time", "s", seconds)
    yield Row.single("Restart after a crash: node's CPU time", "s", machine.cpu_s([pid]))
    yield Row.single("Restart after a crash: node's memory", "MiB", memory_mib(pid))


def latency(setup: Setup) -> Iterator[Row]:
    """Compare a large store that is read from disk with a small one that is in memory."""
    setup.small.start()
    setup.large.evict_from_page_cache()
    stores = {"Large store": setup.large, "1/1000 of its size": setup.small}
    samplers = {name: partial(_median_latencies_ms, store) for name, store in stores.items()}
    for operation, samples in setup.run.paired(samplers).items():
        yield Row(f"{operation}, p50", "ms", samples)
    setup.small.cluster.stop()


def _median_latencies_ms(store: Store) -> dict[str, float]:
    rng = random.Random()
    with store.client() as client:
        return {
            operation: p50_ms(call, _LATENCY_CALLS)
            for operation, call in _operations(client, store.dataset, rng).items()
        }


def _operations(
    client: Statehouse, dataset: Dataset, rng: random.Random
) -> dict[str, Callable[[], object]]:
    thread, hot_message = partial(dataset.random_thread, rng), dataset.random_message(rng)
    return {
        "Get of a cached message": lambda: client.get_state(*hot_message),
        "Get of a random message": lambda: client.get_state(*dataset.random_message(rng)),
        "Get of a random past version": lambda: client.get_state(
            thread(), STATE_KEY, version=rng.randint(1, TURNS)
        ),
        "Commit to a random agent": lambda: client.put(thread(), STATE_KEY, rng.randbytes(4000)),
    }


def readers(setup: Setup) -> Iterator[Row]:
    """Many clients read random keys concurrently, without pauses."""
    store = setup.large
    store.evict_from_page_cache()
    arguments = store.node.client_address, store.dataset.threads, setup.clients, _READS_PER_CLIENT
    command = [sys.executable, "-m", f"{__package__}.readers", *map(str, arguments)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe) as process:
        with monitored(store) as usage:
            if not process.stdout.readline():
                raise BenchmarkError("a reader failed")
        connections = len(psutil.Process(process.pid).net_connections())
    if connections < setup.clients:
        raise BenchmarkError(f"{setup.clients} clients shared {connections} connections")
    name = f"{setup.clients:,} clients reading {store.dataset.size_bytes / 1e9:.3g} GB at random"
    cpu_ms = usage.cpu_s / (setup.clients * _READS_PER_CLIENT) * 1000
    yield Row.single(f"{name}: node's peak memory", "MiB", usage.peak_memory_mib, _MEMORY_TARGET)
    yield Row.single(f"{name}: node's CPU time per read", "ms", cpu_ms)
    yield Row.single(f"{name}: slowest commit meanwhile", "s", usage.stall_s)


def backup(setup: Setup) -> Iterator[Row]:
    """Write a full backup to a pipe, and discard it."""
    store = setup.large
    total_bytes, received_bytes = sum(store.table_files().values()), 0
    progress = Progress("backup")
    command = [sys.executable, "-m", "statehouse.cli", "--url", store.node.client_address]
    with (
        monitored(store) as usage,
        subprocess.Popen([*command, "backup", "-"], stdout=subprocess.PIPE) as process,
    ):
        while chunk := process.stdout.read(_PIPE_BYTES):
            received_bytes += len(chunk)
            progress.update(received_bytes, total_bytes)
    if process.returncode:
        raise BenchmarkError(f"the backup failed after {received_bytes:,} bytes")
    yield Row.single("Full backup: size", "GB", received_bytes / 1e9)
    yield from usage.rows("Full backup")


def erasure(setup: Setup) -> Iterator[Row]:
    """Erase one agent, until the node confirms that no file holds its values."""
    store = setup.large
    agent_id, files = store.dataset.random_thread(random.Random()), store.table_files()
    with store.client() as client, monitored(store) as usage:
        status = client.erase(
            agent_id, everything=True, timeout=_ERASURE_TIMEOUT_S, on_progress=lambda _: None
        )
    if status.waiting:
        raise BenchmarkError(f"the erasure was not confirmed; see {store.node.log}")
    replaced_bytes = sum(files[path] for path in files.keys() - store.table_files().keys())
    yield Row.single("Erasing one agent: table files replaced", "GB", replaced_bytes / 1e9)
    yield from usage.rows("Erasing one agent")


def member(setup: Setup) -> Iterator[Row]:
    """Add a second member, which downloads a snapshot."""
    store = setup.large
    progress = Progress("adding a member")
    try:
        address = store.start_second_node()
        pid, peak_memory_mib = store.cluster.node(2).pid(), 0.0
        with store.client() as client, monitored(store) as usage:
            for step in client.cluster.add_member(address):
                progress.update(step.bytes_sent, step.bytes_total)
                peak_memory_mib = max(peak_memory_mib, memory_mib(pid))
        cpu_s = machine.cpu_s([pid])
    finally:
        store.remove_second_node()
    yield from usage.rows("Adding a member")
    yield Row.single("Adding a member: new member's CPU time", "s", cpu_s)
    yield Row.single("Adding a member: new member's peak memory", "MiB", peak_memory_mib)


def verify(setup: Setup) -> Iterator[Row]:
    """Check every event and value against the hash chain."""
    store = setup.large
    progress = Progress("verifying events and values")
    total = store.dataset.commits * (1 + WRITES_PER_TURN)
    with store.client() as client, monitored(store) as usage:
        for result in client.integrity.verify():
            progress.update(result.events + result.records, total)
    if not result.ok or result.events < store.dataset.commits:
        raise BenchmarkError(f"the store failed verification: {result}")
    yield from usage.rows("Verifying the history")


PHASES: Final = {
    phase.__name__: phase
    for phase in (size, restart, latency, readers, backup, erasure, member, verify)
}
