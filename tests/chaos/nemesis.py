"""The nemesis (Jepsen's term): injects faults on a schedule and checks recovery from each.

The schedule is a series of seeded shuffles of all fault kinds, so every kind occurs before any
repeats. After each fault, a write must succeed and every node must serve again. No node
may raise an alarm for which the fault gave no cause.
"""

import json
import random
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from statehouse import OutcomeUnknownError, Statehouse, StatehouseError
from tests.chaos import admin_operations, corruption, faults, system_faults, verdict
from tests.chaos.cluster import Cluster
from tests.chaos.faults import Fault, InjectedFault
from tests.checkers import history
from tests.checkers.history import now_ns

KINDS: tuple[type[Fault], ...] = (
    faults.KillOne,
    faults.KillAll,
    faults.Pause,
    faults.PauseMany,
    faults.IsolateFromPeers,
    faults.IsolateCompletely,
    faults.SplitInHalves,
    faults.BridgeOnly,
    faults.OneWay,
    faults.Loss,
    faults.Flapping,
    faults.SlowLinks,
    faults.BlockFastPath,
    faults.CutAndKill,
    system_faults.FullDisk,
    system_faults.LowDisk,
    system_faults.SyncFails,
    system_faults.SlowDisk,
    system_faults.ClockJump,
    corruption.CorruptFile,
    corruption.DamageDatabaseLog,
    corruption.DeleteLogs,
    corruption.DeleteAllLogs,
    admin_operations.LeadershipTransfer,
    admin_operations.RollingRestart,
    admin_operations.ReplaceMember,
    admin_operations.StaleDataDirectory,
    admin_operations.GrowAndShrink,
)

BY_KIND: Mapping[str, type[Fault]] = {kind.kind: kind for kind in KINDS}

WRITE_RECOVERY_TIMEOUT_S = 40.0
RECOVERY_TIMEOUT_S = 60.0
PROBE_TIMEOUT_S = 5.0
TIME_EXTENSION_FACTOR = 2
QUIET_S = 0.5
"""Pause between faults, so that new data accumulates."""
WARM_UP_OPERATIONS = 300
"""Successful operations before the first fault, so that there is data to lose."""


class Nemesis:
    """Injects faults into a cluster and records them in `injected`."""

    def __init__(
        self, cluster: Cluster, seed: int, kinds: tuple[str, ...], directory: Path
    ) -> None:
        self.injected: list[InjectedFault] = []
        self._cluster = cluster
        self._kinds = [BY_KIND[kind] for kind in kinds] if kinds else list(KINDS)
        self._seed = seed
        self._log = (directory / "faults.jsonl").open("w", buffering=1)
        self._recorder = history.Recorder(directory / "history-nemesis.jsonl")
        self._progress = history.Progress(directory)
        self._probes = 0
        self._began_s = time.monotonic()

    def run(self, lasts_s: float, faults_min: int, operations_min: int) -> None:
        """Inject faults for at least `lasts_s` seconds, and until the minimum counts are reached.

        On a slow machine the run may take up to twice as long. Raises StateNotReachedError if the
        cluster does not recover from a fault.
        """
        started_s = time.monotonic()
        for fault in schedule(self._seed, self._kinds):
            elapsed_s = time.monotonic() - started_s
            operations = self._progress.refresh().operations
            has_minimums = len(self.injected) >= faults_min and operations >= operations_min
            if elapsed_s > lasts_s * (1 if has_minimums else TIME_EXTENSION_FACTOR):
                return
            self._inject(fault)

    def close(self) -> None:
        self._log.close()
        self._recorder.close()

    def wait_busy(self, successes: int = WARM_UP_OPERATIONS) -> None:
        """Wait for this many more successful client operations."""
        target = self._progress.refresh().successes + successes
        self._cluster.wait_until(
            lambda: self._progress.refresh().successes >= target,
            f"the clients did not complete {successes} operations",
            RECOVERY_TIMEOUT_S,
        )

    def wait_recovered(self) -> float:
        """Wait until a write succeeds and all nodes serve; return the seconds until the write."""
        started_s = time.monotonic()
        self._cluster.wait_until(self._write, "no write succeeded", WRITE_RECOVERY_TIMEOUT_S)
        write_recovery_s = time.monotonic() - started_s
        self._cluster.wait_until(self._cluster.serving, "not every node served", RECOVERY_TIMEOUT_S)
        return write_recovery_s

    def _inject(self, fault: Fault) -> None:
        cluster = self._cluster
        started_ns, from_s = now_ns(), self._now_s()
        self._log_event(fault.kind, "injecting")
        target = fault.inject(cluster)
        if not target:
            self._log_event(fault.kind, "no target")
            return
        self._log_event(fault.kind, f"injected: {target}")
        fault.hold(cluster)
        fault.heal(cluster)
        healed_s = self._now_s()
        self._log_event(fault.kind, "healed")
        write_recovery_s = self.wait_recovered()
        self._log_event(fault.kind, f"recovered; writes succeeded after {write_recovery_s:.2f} s")
        cluster.restart_crashed_nodes()
        time.sleep(QUIET_S)
        self.wait_busy(verdict.ACKNOWLEDGED_BETWEEN_FAULTS_MIN)
        cluster.record_false_alarms(fault.alarms)
        self.injected.append(
            InjectedFault(
                fault.kind, target, from_s, healed_s, write_recovery_s, started_ns, now_ns()
            )
        )

    def _write(self) -> bool:
        """Attempt one probe write and record it in the history."""
        self._probes += 1
        with Statehouse(self._cluster.endpoints, timeout=PROBE_TIMEOUT_S) as client:
            tx = client.begin_transaction()
            value = {"probe": self._probes}
            key = f"probe-{self._probes}"
            tx.write("nemesis", key, value)
            called_at_ns, outcome = now_ns(), history.OK
            try:
                tx.commit()
            except OutcomeUnknownError:
                outcome = history.UNKNOWN
            except StatehouseError:
                outcome = history.FAILED
        self._recorder.add(
            history.Commit(
                client=verdict.NEMESIS,
                called_at_ns=called_at_ns,
                returned_at_ns=None if outcome == history.UNKNOWN else now_ns(),
                outcome=outcome,
                txn_id=tx.txn_id,
                writes=(history.Write(f"nemesis/{key}", json.dumps(value)),),
                commit_ts=tx.commit_ts or 0,
                versions=tuple(tx.versions),
            )
        )
        return outcome == history.OK

    def _now_s(self) -> float:
        return round(time.monotonic() - self._began_s, 3)

    def _log_event(self, kind: str, event: str) -> None:
        self._log.write(json.dumps({"at_s": self._now_s(), "fault": kind, "event": event}) + "\n")


def schedule(seed: int, kinds: list[type[Fault]]) -> Iterator[Fault]:
    """Yield the endless fault sequence of a seed."""
    rng = random.Random(seed)
    while True:
        for kind in rng.sample(kinds, len(kinds)):
            yield kind(random.Random(rng.randrange(1 << 32)))
