"""Data corruption: a bit flip in a file of a stopped node."""

import random
import time
from pathlib import Path

from tests.chaos.admin_operations import replace
from tests.chaos.cluster import Cluster
from tests.chaos.faults import Fault
from tests.chaos.system_faults import EXIT_FAULT

EXIT_STARTUP_ERROR = 1
START_OR_EXIT_TIMEOUT_S = 60.0
SERVE_CORRUPT_S = 1.0
FILES = ("journal/*.log", "journal/*.log", "state/db-*[0-9]/*.log", "state/db-*[0-9]/*.sst")


class CorruptFile(Fault):
    """The node must refuse to start, stop on reading the corrupt data, or serve correct data.

    In every case it is then replaced by a new member, as its error message advises.
    """

    kind = "corrupt file"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._files = rng.choice(FILES)
        self._position = rng.random()

    def inject(self, cluster: Cluster) -> str:
        self._node = node = self.victim(cluster)
        cluster.kill(node)
        files = [path for path in node.data.glob(self._files) if path.stat().st_size]
        if not files:
            return f"{node.name}, which has no {self._files}"
        file = max(files, key=lambda path: path.stat().st_size)
        _flip_bit(file, self._position)
        return f"{node.name}, {file.relative_to(node.data)} at {self._position:.0%}"

    def heal(self, cluster: Cluster) -> None:
        node = self._node
        node.may_exit = True
        cluster.start(node)

        def serves_or_exited() -> bool:
            status = cluster.status(node)
            return not node.is_running or (status is not None and status.lifecycle == "serving")

        cluster.wait_until(
            serves_or_exited, f"{node.name} neither serves nor exits", START_OR_EXIT_TIMEOUT_S
        )
        time.sleep(SERVE_CORRUPT_S)
        if node.is_running:
            cluster.kill(node)
        else:
            cluster.wait_exited(node, (EXIT_STARTUP_ERROR, EXIT_FAULT), 0)
        replace(cluster, node)


def _flip_bit(path: Path, position: float) -> None:
    with path.open("r+b") as file:
        offset = int(path.stat().st_size * position)
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 0x10]))
