"""What grows with a deployment's age and size, each at a young and an old size.

A time is the CPU time of the application and the server together, on one server of each system.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple
from uuid import uuid4

from statehouse._shared.backup import erasure_log
from statehouse._shared.backup.erasure_export import ErasureExport, ErasureRecord

from scripts.bench import checkout, workers
from scripts.bench.errors import BenchmarkError, SkippedError
from scripts.bench.loads.age import KEPT_HISTORY, application
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import ROOT, Run, Samples, log
from scripts.bench.servers import POSTGRESQL, postgresql
from scripts.bench.servers.base import Server
from scripts.bench.servers.postgresql import PostgresqlServer
from scripts.bench.servers.statehouse import SingleNode
from scripts.bench.workers import Load, Worker
from statehouse import Statehouse

ERASURES_PER_DAY: Final = 80
"""20 customers, each with three threads and a memory."""
MINUTES_PER_DAY: Final = 24 * 60
CUSTOMERS_PER_CALL: Final = 300
IDLE_PROBE_S: Final = 0.3
IDLE_CPU_S: Final = 0.01
IDLE_PROBES_MAX: Final = 100
_REPORT_USAGE: Final = """
import sys, time
from statehouse.cli.main import run
status = run(sys.argv[1:])
print(time.process_time(), open("/proc/self/status").read())
sys.exit(status)
"""
"""Runs statehousectl. The peak memory that `wait4` returns would include the parent's."""


class System(NamedTuple):
    """A server, and a process with an application that uses it."""

    server: Server
    load: Load


Releases = Mapping[str, Path]
"""The checkouts of Statehouse to measure, by column."""


def _releases(run: Run) -> Releases:
    releases = {STATEHOUSE: ROOT}
    if run.options.release:
        directory = checkout.export(run.options.release, run.directory / "release")
        source = (directory / "sdk" / "statehouse" / "_shared" / "version.py").read_text()
        (version,) = re.findall(r'^__version__.* = "(.*)"', source, re.MULTILINE)
        releases[f"{STATEHOUSE} {version}"] = directory
    return releases


def _find_postgresql(run: Run) -> str | None:
    """Return a server that has pgvector, from where the tests of the frameworks take it."""
    if "postgresql" not in run.options.peers:
        return None
    prefix = Path(os.environ.get("PGVECTOR_PREFIX") or ROOT / "build" / "postgres")
    program = prefix / "bin" / "postgres"
    if not program.exists():
        advice = f"micromamba create -p {prefix} -c conda-forge postgresql pgvector"
        log(f"skipping postgresql: {advice}")
        return None
    run.versions[POSTGRESQL] = postgresql.version(str(program))
    return str(program)


def find_systems(run: Run) -> tuple[Releases, str | None]:
    """Return the releases to measure, and PostgreSQL's program if it is to be compared."""
    if sys.platform != "linux":
        raise SkippedError("it reads its measurements from /proc")
    return _releases(run), _find_postgresql(run)


def _node(run: Run, release: Path, clock_offset_s: int = 0) -> SingleNode:
    node = SingleNode(run.directory / uuid4().hex[:8])
    node.variables = {"PYTHONPATH": checkout.environment(release)["PYTHONPATH"]}
    node.clock_offset_s = clock_offset_s
    return node


@contextmanager
def started(
    run: Run,
    releases: Releases,
    postgres: str | None = None,
    clock_offset_s: int = 0,
    variables: Mapping[str, str] | None = None,
    load: Callable[..., object] = application,
    node_variables: Mapping[str, Mapping[str, str]] | None = None,
) -> Iterator[dict[str, System]]:
    """Start each system with new data and a new application, which gets these `variables`.

    `node_variables` has those of some nodes, by column.
    """
    servers: dict[str, Server] = {
        name: _node(run, release, clock_offset_s) for name, release in releases.items()
    }
    for name, own in (node_variables or {}).items():
        servers[name].variables = {**servers[name].variables, **own}
    if postgres:
        directory = run.directory / uuid4().hex[:8]
        servers[POSTGRESQL] = PostgresqlServer(directory, None, postgres, standbys=False)
    with ExitStack() as stack:
        for server in servers.values():
            stack.enter_context(server)
        processes = [
            stack.enter_context(Worker(releases.get(name, ROOT), variables)) for name in servers
        ]
        yield {
            name: System(server, Load([process], load, server.endpoint()))
            for (name, server), process in zip(servers.items(), processes, strict=True)
        }


def call_all(systems: Mapping[str, System], method: str, *arguments: object) -> None:
    workers.call_all([system.load for system in systems.values()], method, *arguments)


def settle(systems: Mapping[str, System]) -> None:
    """Wait for the work that follows writes, which would be counted for the next call."""
    for server, _ in systems.values():
        if isinstance(server, PostgresqlServer):
            server.query("vacuum analyze")  # As autovacuum soon would.
    clock = cpu_clock(pid for server, _ in systems.values() for pid in server.pids)
    for _ in range(IDLE_PROBES_MAX):
        before_s = clock()
        time.sleep(IDLE_PROBE_S)
        if clock() - before_s < IDLE_CPU_S * len(systems):
            return
    raise BenchmarkError("a server does not become idle")


def _sample(system: System, method: str) -> dict[str, float]:
    server, load = system
    clock = cpu_clock([*server.pids, *load.pids])
    before_s = clock()
    load.call(method)
    return {"ms": (clock() - before_s) * 1000}


def sample_cold(system: System, method: str, namespace: str) -> dict[str, float]:
    system.load.call("connect", namespace)
    return _sample(system, method)


def cold_calls(
    run: Run, systems: Mapping[str, System], method: str, namespace: str = "default"
) -> dict[str, Samples]:
    """Measure a call by workers that have not seen the data, on servers that have."""
    call_all(systems, method)
    samplers = {
        name: partial(sample_cold, system, method, namespace) for name, system in systems.items()
    }
    return run.paired(samplers, at_full_load=True)


def _memory_mib(systems: Mapping[str, System]) -> Samples:
    return {name: system.load.call("memory_mib") for name, system in systems.items()}


def _worker_memory(run: Run, releases: Releases, postgres: str | None) -> Iterator[Row]:
    young, old = (3, 20) if run.quick else (30, 3000)
    with started(run, releases, postgres) as systems:
        call_all(systems, "connect", "default", True)
        call_all(systems, "add_customers", 0, young)
        first = _memory_mib(systems)
        # PostgreSQL's saver and store have no cache, and indexing the vectors would take minutes.
        ours = {name: systems[name] for name in releases}
        for start in range(young, old, CUSTOMERS_PER_CALL):
            log(f"{start:,} of {old:,} customers")
            call_all(ours, "add_customers", start, min(old, start + CUSTOMERS_PER_CALL))
        last = _memory_mib(ours)
    yield Row(f"A worker's memory after {young:,} customers", "MiB", first)
    target = Target(round(first[STATEHOUSE][0]) + 150)
    yield Row(f"A worker's memory after {old:,} customers", "MiB", last, target)


def _trace(run: Run, releases: Releases) -> Iterator[Row]:
    count = 1000 if run.quick else 10_000
    log(f"removing {count:,} threads")
    # So few hours are no jump of the date, after which a node would delay its retention.
    offset_s = -3 * int(KEPT_HISTORY.total_seconds())
    with started(run, releases, clock_offset_s=offset_s) as systems:
        call_all(systems, "connect")
        call_all(systems, "add_removed_threads", count)
        for server, _ in systems.values():
            server.clock_offset_s = 0
            server.restart()
        for namespace in ("young", "default"):
            call_all(systems, "connect", namespace)
            call_all(systems, "add_live_threads")
        call_all(systems, "wait_for_retention")
        settle(systems)
        old = cold_calls(run, systems, "trace")["ms"]
        young = cold_calls(run, systems, "trace", "young")["ms"]
    yield Row("A trace beside no removed threads", "ms", young)
    yield Row(f"A trace beside {count:,} removed threads", "ms", old)


def _write_erasure_log(file: Path, latest: ErasureExport, days: int) -> None:
    """Write a log just before its daily compaction.

    Its erasures are those of a cluster that this one was restored from, because committing them
    would take most of the benchmark's time.
    """
    earlier = replace(latest, cluster_id=uuid4().hex)
    lines = []
    for day in range(days):
        commits = range(day * ERASURES_PER_DAY + 1, (day + 1) * ERASURES_PER_DAY + 1)
        erasures = tuple(
            ErasureRecord(
                ts, latest.exported_at, "default", str(uuid4()), "", "", True, "request 4711", 0, ts
            )
            for ts in commits
        )
        export = replace(earlier, after=commits[0] - 1, through=commits[-1], erasures=erasures)
        lines.append(erasure_log.encode(export))
    file.write_bytes(b"".join(lines))
    erasure_log.append(file, latest, log)
    position = replace(latest, after=latest.through)
    erasure_log.compact(file, log)
    with file.open("ab") as out:
        out.write(erasure_log.encode(position) * (MINUTES_PER_DAY if days else 0))


def _sample_erasures(
    node: SingleNode, release: Path, source: Path, *, is_incremental: bool
) -> dict[str, float]:
    """Run the step as the release's own backup script does."""
    script = (release / "deploy" / "systemd" / "statehouse-backup").read_text()
    options = ["--incremental"] if is_incremental and "--incremental" in script else []
    file = shutil.copy(source, source.with_name("erasures"))
    command = [sys.executable, "-P", "-c", _REPORT_USAGE, "erasures", *options, file]
    environment = checkout.environment(release) | {"STATEHOUSE_URL": node.url}
    clock = cpu_clock(node.pids)
    before_s = clock()
    output = subprocess.check_output(command, env=environment, text=True)
    ((own_s, peak_kib),) = re.findall(r"^([\d.]+) Name:.*^VmHWM:\s*(\d+)", output, re.M | re.S)
    return {"ms": (float(own_s) + clock() - before_s) * 1000, "MiB": int(peak_kib) / 1024}


def _erasure_log(run: Run, releases: Releases) -> Iterator[Row]:
    days = 30 if run.quick else 5 * 365
    log(f"an erasure log of {days:,} days")
    with _node(run, ROOT) as node, Statehouse(node.url, timeout=60) as client:
        client.put("bot", "answer", 1)
        new, old = run.directory / "new.log", run.directory / "old.log"
        _write_erasure_log(new, client.cluster.export_erasures(), 0)
        _write_erasure_log(old, client.cluster.export_erasures(), days)
        for title, file, is_incremental in (
            ("`erasures` after an incremental backup, new", new, True),
            (f"`erasures` after an incremental backup, {days:,} days old", old, True),
            (f"`erasures` after a full backup, {days:,} days old", old, False),
        ):
            samplers = {
                name: partial(_sample_erasures, node, release, file, is_incremental=is_incremental)
                for name, release in releases.items()
            }
            samples = run.paired(samplers, at_full_load=True)
            yield Row(title, "ms", samples["ms"])
            yield Row(f"{title}: memory", "MiB", samples["MiB"])


def measure(run: Run) -> Iterator[Row]:
    releases, postgres = find_systems(run)
    yield from _worker_memory(run, releases, postgres)
    yield from _trace(run, releases)
    yield from _erasure_log(run, releases)
