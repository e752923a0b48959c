"""A filled one-node cluster in a directory that can be reused."""

import json
import os
import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

from statehouse.testing import LocalCluster
from statehouse.testing.processes import is_listening

from scripts.bench.errors import BenchmarkError
from scripts.bench.run import log
from scripts.bench.sections.capacity.dataset import NAMESPACE, Dataset
from scripts.bench.sections.capacity.fill import fill
from statehouse import Statehouse

TIMEOUT_S: Final = 120.0
_POLL_S: Final = 0.01
_PROGRESS_INTERVAL_S: Final = 10.0
# The reserve determines the size of table files, and test clusters have a very small one.
_DEFAULT_RESERVE: Final = ("--disk-reserve-mib", "0")


class Progress:
    """Logs the progress of a long operation at intervals."""

    def __init__(self, operation: str) -> None:
        self._operation = operation
        self._logged_s = time.monotonic()

    def update(self, done: int, total: int) -> None:
        if total and time.monotonic() >= self._logged_s + _PROGRESS_INTERVAL_S:
            self._logged_s = time.monotonic()
            log(f"capacity: {self._operation}: {done / total:.0%}")


class Store:
    """As a context manager, it fills the directory if necessary, and stops all nodes on exit.

    Args:
        settings: Additional `statehoused` arguments.
    """

    def __init__(self, directory: Path, dataset: Dataset, settings: Sequence[str] = ()) -> None:
        self.dataset = dataset
        self.cluster = LocalCluster(directory, nodes=1, base_port=0)
        self.node = self.cluster.node(1)
        self._settings = [*_DEFAULT_RESERVE, *settings]
        self._marker = directory / "dataset.json"

    def is_filled(self) -> bool:
        if not self._marker.exists():
            return False
        if Dataset(**json.loads(self._marker.read_text())) != self.dataset:
            raise BenchmarkError(f"{self.cluster.directory} holds a store of another size")
        return True

    def __enter__(self) -> Self:
        if not self.is_filled():
            self.cluster.wipe()  # An earlier attempt may have been interrupted.
            progress = Progress("filling the store")
            fill(
                self.cluster, self.dataset, lambda done: progress.update(done, self.dataset.commits)
            )
            self._marker.write_text(json.dumps(self.dataset._asdict()))
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.stop()

    def client(self) -> Statehouse:
        return Statehouse(self.node.client_address, NAMESPACE, TIMEOUT_S, credentials="")

    def start(self) -> None:
        """Start the node unless it is running, and return once it has served a read."""
        node = self.node
        if node.pid() is None:
            node.start(["--peers", f"{node.name}={node.peer_address}", *self._settings])
        # Wait for the port first: a client's reconnect backoff would inflate the startup time.
        while not is_listening(node.client_address):
            if node.pid() is None:
                raise BenchmarkError(f"the node exited:{node.last_log_lines()}")
            time.sleep(_POLL_S)
        with self.client() as client:
            client.get("probe", "count")

    def start_second_node(self) -> str:
        """Start an empty node that waits to be added, and return its peer address."""
        node = self.cluster.node(2)
        node.start(["--join", *self._settings])
        self.cluster.wait(lambda reports: all(report.status for report in reports))
        return node.peer_address

    def remove_second_node(self) -> None:
        """Return to a cluster of one node, and delete the data of the second."""
        node = self.cluster.node(2)
        with self.client() as client:
            members = client.cluster.status().members
            if any(member.name == node.name and member.voter for member in members):
                client.cluster.remove_member(node.name)
        self.cluster.stop_node(node.number)
        shutil.rmtree(node.directory)

    def table_files(self) -> dict[Path, int]:
        """Return the size of each of RocksDB's table files."""
        sizes = {}
        for path in self.node.data.glob("state/*/*.sst"):
            with suppress(FileNotFoundError):  # A compaction has replaced it.
                sizes[path] = path.stat().st_size
        return sizes

    def evict_from_page_cache(self) -> None:
        """Make the next reads go to the disk, as in a store far larger than memory. Linux only."""
        if not hasattr(os, "posix_fadvise"):
            log("capacity: cannot evict files from the page cache, so reads may not reach the disk")
            return
        for path in self.table_files():
            with suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
