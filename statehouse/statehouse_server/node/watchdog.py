"""Notices when a node stops making progress, from outside the Raft thread that may be stuck."""

from collections.abc import Callable
from typing import Final

from statehouse_cluster.consensus import Consensus

from statehouse_server.logs import Log
from statehouse_server.storage.apply_timer import ApplyTimer
from statehouse_server.storage.state_store import StateStore
from statehouse_server.ticks import next_tick

_INTERVAL_S: Final = 1.0
_DISK_PACKAGES: Final = (
    "statehouse_cluster.disk.",
    "statehouse_platform.",
    "statehouse_server.storage.",
)
"""Unless it is computing an entry's rows, a thread that stays in this code waits for a file."""

_log = Log("node")


def health_problem(consensus: Consensus, store: StateStore) -> str:
    """Return why the node is not making progress, or "" if it is.

    Every user may read this, so only the log names an agent or a user.
    """
    stalled_s = consensus.stalled_s()
    if not stalled_s:
        return "it has not caught up with the leader" if consensus.status().is_lagging else ""
    problem = f"its Raft thread has been blocked for {stalled_s:.0f} s"
    if _computing_timer(store):
        return f"{problem}, applying a log entry that its log names"
    if _is_in_disk_code(consensus):
        return f"{problem}, waiting for its disk"
    return problem


async def run(consensus: Consensus, store: StateStore, on_tick: Callable[[], None]) -> None:
    """Log the start and the end of each stall, and call `on_tick` every second, until cancelled."""
    was_stalled = False
    while True:
        await next_tick(_INTERVAL_S)
        on_tick()
        stalled_s = consensus.stalled_s()
        if stalled_s and not was_stalled:
            _log_stall(consensus, store, round(stalled_s))
        elif was_stalled and not stalled_s:
            _log.info("The Raft thread has resumed")
        was_stalled = bool(stalled_s)


def _log_stall(consensus: Consensus, store: StateStore, seconds: int) -> None:
    if timer := _computing_timer(store):
        work = timer.current_work()
        _log.warning("The Raft thread is blocked, applying a log entry", **work, seconds=seconds)
    elif _is_in_disk_code(consensus):
        _log.warning("The Raft thread is blocked; check the disk", seconds=seconds)
    else:
        _log.warning("The Raft thread is blocked", seconds=seconds)


def _computing_timer(store: StateStore) -> ApplyTimer | None:
    """Return the timer of the batch whose rows are being computed, if there is one."""
    timer = store.apply_timer
    return None if timer is None or timer.is_writing() else timer


def _is_in_disk_code(consensus: Consensus) -> bool:
    return any(module.startswith(_DISK_PACKAGES) for module in consensus.running_modules())
