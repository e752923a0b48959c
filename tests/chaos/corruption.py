"""Damaged data: the files of a stopped node, or deleted files of a running one."""

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from statehouse import Statehouse, StatehouseError
from tests.chaos.admin_operations import replace
from tests.chaos.cluster import Cluster, Node
from tests.chaos.faults import Fault
from tests.chaos.system_faults import EXIT_FAULT, EXIT_TIMEOUT_S, delay_syncs
from tests.helpers import false_alarms

EXIT_STARTUP_ERROR = 1
START_OR_EXIT_TIMEOUT_S = 60.0
SERVE_CORRUPT_S = 1.0
DATABASE_LOGS = "state/db-*[0-9]/*.log"
FILES = ("journal/*.log", "journal/*.log", DATABASE_LOGS, "state/db-*[0-9]/*.sst")
FLUSH_TIMEOUT_S = 5.0
FLUSH_SYNC_DELAY_US = 40_000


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
        _start_or_refuse(cluster, node)
        time.sleep(SERVE_CORRUPT_S)
        if node.is_running:
            cluster.kill(node)
        else:
            cluster.wait_exited(node, (EXIT_STARTUP_ERROR, EXIT_FAULT), 0)
        replace(cluster, node)


class DamageDatabaseLog(Fault):
    """A node is killed in the middle of a flush, and one of its database's logs is damaged.

    It must serve its whole history, or refuse to start. Only in that case is it replaced.
    """

    kind = "damage database log"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._damage = rng.choice(["deleted", "emptied", "cut", "zeroed"])
        self._which = rng.choice([0, 0, -1])
        self._position = rng.choice([0, rng.random()])

    def inject(self, cluster: Cluster) -> str:
        self._node = node = self.victim(cluster)
        if cluster.runs_other_code(node):  # An older release may not notice.
            return ""
        _kill_while_flushing(cluster, node)
        logs = _database_logs(node)
        if not logs:
            return f"{node.name}, which has no log"
        log = logs[self._which]
        size = log.stat().st_size
        if self._damage == "deleted":
            log.unlink()
        else:
            os.truncate(log, 0 if self._damage == "emptied" else int(size * self._position))
        if self._damage == "zeroed":
            os.truncate(log, size)
        return f"{node.name}, log {logs.index(log) + 1} of {len(logs)} {self._damage}"

    def heal(self, cluster: Cluster) -> None:
        node = self._node
        _start_or_refuse(cluster, node)
        if not node.is_running:
            cluster.wait_exited(node, (EXIT_STARTUP_ERROR,), 0)
            replace(cluster, node)
            return
        node.may_exit = False
        # A later fault may replace this node before the verdict reads its disk.
        with Statehouse(cluster.endpoints, timeout=START_OR_EXIT_TIMEOUT_S) as client:
            *_, result = client.integrity.verify(address=node.client_address)
        assert result.ok, f"{node.name} serves a damaged history: {result}"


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


def _start_or_refuse(cluster: Cluster, node: Node) -> None:
    node.may_exit = True
    cluster.start(node)

    def serves_or_exited() -> bool:
        status = cluster.status(node)
        return not node.is_running or (status is not None and status.lifecycle == "serving")

    cluster.wait_until(
        serves_or_exited, f"{node.name} neither serves nor exits", START_OR_EXIT_TIMEOUT_S
    )


def _kill_while_flushing(cluster: Cluster, node: Node) -> None:
    """A backup starts a flush, and slow syncs make it last until a second log has writes."""

    def back_up() -> None:
        with Statehouse(cluster.endpoints, timeout=2.0) as client, suppress(StatehouseError):
            for _ in client.cluster.stream_backup(node.client_address):
                pass

    tracer = delay_syncs(node, FLUSH_SYNC_DELAY_US)
    with ThreadPoolExecutor(1) as pool:
        backup, deadline = pool.submit(back_up), time.monotonic() + FLUSH_TIMEOUT_S
        while len(_database_logs(node)) < 2 and not backup.done() and time.monotonic() < deadline:
            time.sleep(0.005)
        cluster.kill(node)
    tracer.wait()
    backup.result()


def _database_logs(node: Node) -> list[Path]:
    """Return those that are not empty, oldest first."""
    logs = []
    for log in sorted(node.data.glob(DATABASE_LOGS)):
        with suppress(FileNotFoundError):  # The flush has ended.
            if log.stat().st_size:
                logs.append(log)
    return logs


def _flip_bit(path: Path, position: float) -> None:
    with path.open("r+b") as file:
        offset = int(path.stat().st_size * position)
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 0x10]))
