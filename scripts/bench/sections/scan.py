"""A text search of all LangGraph threads, compared with `ILIKE` over PostgresSaver's tables."""

import argparse
import io
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Final

import psycopg
from statehouse.cli.main import run as run_statehousectl

from scripts.bench import checkout, workers
from scripts.bench.errors import BenchmarkError
from scripts.bench.loads import support_threads
from scripts.bench.loads.support_threads import RARE_TEXT
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run
from scripts.bench.servers import POSTGRESQL, start_peers
from scripts.bench.servers.base import Server, copy_directory
from scripts.bench.servers.postgresql import PostgresqlServer
from scripts.bench.servers.statehouse import SingleNode
from scripts.bench.timing import Timer
from scripts.bench.workers import Load

ROUNDS: Final = 5
QUERIES: Final = {
    "an email address": RARE_TEXT,
    "`denied`": "denied",
    "`invalid`": "invalid",
    "`human`": "human",
    '`"change fee"`': '"change fee"',
    "`$437`": "$437",
}
"""Only the messages of the thread `t0` have these. But the serialized form of every thread has
"invalid" and "human", and most threads have the words of the phrase, and those digits in an id."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--scan-threads", type=int, help="scan: how many (default: 1,000)")


def _start(run: Run, system: str, copy_of: Path | None = None) -> Server | None:
    """Start a system, unless it is not installed."""
    if system == POSTGRESQL:
        return start_peers(run, ("postgresql",), copy_of=copy_of).get(POSTGRESQL)
    if copy_of is not None:
        copy_directory(copy_of, run.directory / "node")
    return run.enter(SingleNode(run.directory / "node"))


def _build(run: Run, system: str, count: int) -> Path | None:
    """Return a directory with a system's threads, which is built unless it exists."""
    target = (run.options.stores or run.directory).resolve() / f"{system.lower()}-{count}-threads"
    if target.exists():
        return target
    server = _start(run, system)
    if server is None:
        return None
    with support_threads.persistence(server.endpoint()) as (saver, store):
        support_threads.write(saver, store, range(count))
    if isinstance(server, PostgresqlServer):
        server.query("vacuum analyze")  # As autovacuum soon would.
        server.query("checkpoint")
    server.save(target)
    shutil.rmtree(server.directory)
    return target


def _search_statehouse(node: SingleNode, query: str, *, as_command: bool = False) -> None:
    arguments = ["--url", node.url, "threads", "--search", query]
    if as_command:
        command = [sys.executable, "-P", "-m", "statehouse.cli", *arguments]
        output = subprocess.check_output(
            command, env=checkout.environment(), stderr=subprocess.STDOUT, text=True
        )
    else:
        with io.StringIO() as file, redirect_stdout(file), redirect_stderr(file):
            run_statehousectl(arguments)
            output = file.getvalue()
    if "t0" not in output.split() or "Found in 1 of" not in output:
        raise BenchmarkError(f"the search for {query} must find only the thread t0: {output}")


def _search_postgresql(server: PostgresqlServer, query: str, *, as_command: bool = False) -> None:
    # This table has each message once, while `checkpoint_blobs` repeats it in every later step.
    text = query.strip('"')
    statement = (
        "select distinct thread_id from checkpoint_writes"
        f" where encode(blob, 'escape') ilike '%{text}%'"
    )
    if as_command:
        found = server.query(statement).split()
    else:
        with psycopg.connect(server.address) as connection:
            found = [thread_id for (thread_id,) in connection.execute(statement)]
    if "t0" not in found:
        raise BenchmarkError(f"ILIKE did not find {query} in the thread t0")


def _sample(server: Server, query: str, *, as_command: bool = False) -> dict[str, float]:
    search = _search_statehouse if isinstance(server, SingleNode) else _search_postgresql
    with Timer() as timer:
        search(server, query, as_command=as_command)
    return {"time": timer.seconds}


def _sample_beside_writer(writers: dict[Server, Load], server: Server) -> dict[str, float]:
    writers[server].call("start")
    sample = _sample(server, RARE_TEXT)
    writers[server].call("stop")
    return sample


def measure(run: Run) -> Iterator[Row]:
    count = run.options.scan_threads or (20 if run.quick else 1000)
    stores = {system: _build(run, system, count) for system in (STATEHOUSE, POSTGRESQL)}
    if run.options.build_only:
        return
    servers = {}
    for system, store in stores.items():
        if store and (server := _start(run, system, store)):
            servers[system] = server
    support_threads.wait_until_idle(servers[STATEHOUSE])
    for server in servers.values():
        _sample(server, RARE_TEXT)  # Loads the client's modules, and the server's caches.

    def row(name: str, sample: Callable[[Server], dict[str, float]]) -> Row:
        samplers = {system: partial(sample, server) for system, server in servers.items()}
        samples = run.paired(samplers, at_full_load=True)["time"]
        return Row(f"Search of {count:,} threads: {name}", "s", samples)

    for name, query in QUERIES.items():
        yield row(name, partial(_sample, query=query))
    as_command = partial(_sample, query=RARE_TEXT, as_command=True)
    yield row("the address, with the command's start", as_command)

    process = workers.start(run)
    writers = {
        server: Load(process, support_threads.writer, server.endpoint(), count)
        for server in servers.values()
    }
    yield row("the address, beside a writer", partial(_sample_beside_writer, writers))
