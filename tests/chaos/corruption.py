"""Damaged data: a bit flip in a file of a stopped node, or deleted files of a running one."""

import random
import time
from pathlib import Path

from tests.chaos.admin_operations import replace
from tests.chaos.cluster import Cluster, Node
from tests.chaos.faults import Fault
from tests.chaos.system_faults import EXIT_FAULT, EXIT_TIMEOUT_S
from tests.helpers import false_alarms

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


class DeleteLogs(Fault):
    """A cleanup job deletes `*.log`. The node must stop, and start again as the same member."""

    kind = "delete log files"
    alarms = (false_alarms.FILES_GONE, false_alarms.SILENT_LEADER)

    def inject(self, cluster: Cluster) -> str:
        # An older release may not notice.
        self._nodes = [node for node in self.victims(cluster) if not cluster.runs_other_code(node)]
        for node in self._nodes:
            node.may_exit = True
            for file in list(node.data.rglob("*.log")):
                file.unlink(missing_ok=True)
        return "+".join(node.name for node in self._nodes)

    def victims(self, cluster: Cluster) -> list[Node]:
        return [self.victim(cluster)]

    def heal(self, cluster: Cluster) -> None:
        for node in self._nodes:
            cluster.wait_exited(node, (EXIT_FAULT,), EXIT_TIMEOUT_S)
            node.may_exit = False
            cluster.start(node)


class DeleteAllLogs(DeleteLogs):
    """The same job runs on every host."""

    kind = "delete all log files"

    def victims(self, cluster: Cluster) -> list[Node]:
        return cluster.members


def _flip_bit(path: Path, position: float) -> None:
    with path.open("r+b") as file:
        offset = int(path.stat().st_size * position)
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 0x10]))
