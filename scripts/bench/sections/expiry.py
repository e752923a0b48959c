"""The time to erase idle LangGraph threads, and the disk space that deleted ones leave."""

from __future__ import annotations

import argparse
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Final

from langgraph.store.memory import InMemoryStore
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import TrimmedError
from statehouse.forgetting import _expiry
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._format.layout import NEWEST
from statehouse_server.core.keys import Table
from statehouse_server.storage import compaction
from statehouse_server.storage.database import Database

from scripts.bench.loads import support_threads
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run, log
from statehouse import Statehouse, UnavailableError

ROUNDS: Final = 2
MAX_AGE: Final = timedelta(days=30)
WRITTEN_AGO: Final = timedelta(days=40)
WAIT_S_MAX: Final = 1800
_CLOCK_BEHIND: Final = (
    "import time\nnow = time.time_ns\ntime.time_ns = lambda: now() - {} * 10**9\n"
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--threads", type=int, default=0, help="default: 500")


@contextmanager
def _node(directory: Path, ago: timedelta) -> Iterator[str]:
    """Run a node, with a clock that is behind if retention is to find old history later."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        url = f"127.0.0.1:{probe.getsockname()[1]}"
    behind_s = int(ago.total_seconds())
    site = directory / f"clock-{behind_s}"
    site.mkdir(exist_ok=True)
    (site / "sitecustomize.py").write_text(_CLOCK_BEHIND.format(behind_s))
    path = [str(site), *sys.path]
    command = [sys.executable, "-m", "statehouse_server", "--listen", url]
    command += ["--data", str(directory / "data")]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(path)}
    with (
        (directory / "log").open("a") as file,
        subprocess.Popen(command, env=variables, stdout=file, stderr=file) as process,
    ):
        try:
            _wait(partial(_is_serving, url))
            yield url
        finally:
            process.terminate()


def _is_serving(url: str) -> bool:
    with Statehouse(url) as client, suppress(UnavailableError):
        client.head()
        return True
    return False


def _expire(url: str, count: int) -> str:
    """Delete all threads, and return the last one."""
    with Statehouse(url) as client:
        # No thread waits, and finding that out would decode each one.
        plan = _expiry.preview(
            client, datetime.now(UTC), ThreadFilter(), lambda _: None, include_waiting=True
        )
        outcome = _expiry.expire(client, plan, lambda _: None, wait_s=0, actor="", reason="idle")
    if len(outcome.threads) != count:
        raise RuntimeError(f"{len(outcome.threads)} of {count} threads expired")
    return outcome.threads[-1].agent_id


def _trim(url: str, last: str) -> None:
    """Run the two passes that a node runs within two days; the second trims the users' ids."""
    with Statehouse(url) as client:
        before_removal = client.lineage(last).removed_at - 1

        def has_freed_keys() -> bool:
            try:
                client.list_keys(last, prefix="no such key", at=before_removal)
            except TrimmedError:
                return True
            return False

        def has_freed_all() -> bool:
            return not any(version.version for version in client.history(last, NEWEST))

        for is_done in (has_freed_keys, has_freed_all):
            client.retention.set(max_age=MAX_AGE)  # Starts a pass.
            _wait(is_done)


def _wait(is_done: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not is_done():
        if time.monotonic() > deadline_s:
            raise RuntimeError("the node did not start, or did not free the threads' keys")
        time.sleep(0.5)


def _compacted_bytes(directory: Path) -> tuple[int, int]:
    """Compact a stopped node's database. Return its size, and the rows that name a thread's key."""
    (current,) = (directory / "data").rglob("db-1/CURRENT")  # Not the text for searches.
    database = Database(current.parent)
    try:
        compaction.flush(database)
        for table in Table:
            compaction.compact(database, table)
            compaction.drop_deletes(database, table)
        size_bytes = sum(file.size_bytes for table in Table for file in database.table_files(table))
        keys = (key for table in Table for key, _ in database.forward(table, b"", b""))
        return size_bytes, sum(b"langgraph/" in key for key in keys)
    finally:
        database.release()


def _sample_erasure(directory: Path, count: int) -> dict[str, float]:
    """Do what `expire --erase` does. The command itself takes no thread younger than an hour."""
    with (
        support_threads.idle_copy(directory) as node,
        Statehouse(node.url, credentials="") as client,
    ):
        started_s = time.monotonic()
        plan = _expiry.preview(client, datetime.now(UTC), ThreadFilter(), len, erase=True)
        outcome = _expiry.expire(client, plan, len, wait_s=300, actor="", reason="idle")
        if len(outcome.threads) != count or outcome.waiting:
            raise RuntimeError(f"not all {count} threads were erased from the disk")
        return {"time": time.monotonic() - started_s}


def _measure_erasure(run: Run) -> Iterator[Row]:
    count, directory = 10 if run.quick else 200, run.directory / "threads"
    support_threads.grow(directory, range(count))
    samplers = {STATEHOUSE: partial(_sample_erasure, directory, count)}
    samples = run.paired(samplers, at_full_load=True)["time"]
    name = f"Expire --erase of {count:,} threads: time, with the preview and the purge"
    yield Row(name, "s", samples)


def measure(run: Run) -> Iterator[Row]:
    yield from _measure_erasure(run)
    count = run.options.threads or (10 if run.quick else 500)
    directory = Path(run.enter(tempfile.TemporaryDirectory()))
    with _node(directory, ago=WRITTEN_AGO) as url, Statehouse(url) as client:
        client.put("first", "commit", 1)  # Retention never trims this one.
        # Memories outlive their threads, so they would count as space that is not freed.
        support_threads.write(StatehouseSaver(client), InMemoryStore(), range(count))
    before_bytes, _ = _compacted_bytes(directory)
    with _node(directory, ago=WRITTEN_AGO) as url:
        log("expiring them")
        last = _expire(url, count)
    with _node(directory, ago=timedelta(hours=2)):
        log("starting the hour for which a node distrusts a new date")
    with _node(directory, ago=timedelta(0)) as url:
        log("waiting for retention")
        _trim(url, last)
    after_bytes, key_rows = _compacted_bytes(directory)
    title = f"After {count:,} threads have expired"
    yield Row.single(
        f"{title}: compacted history, to before", "%", 100 * after_bytes / before_bytes
    )
    yield Row.single(f"{title}: history per thread", "bytes", after_bytes / count)
    yield Row.single(f"{title}: rows of their keys", "rows", key_rows)
