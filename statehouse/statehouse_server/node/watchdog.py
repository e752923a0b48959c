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
        return _problem_with_leader(consensus)
    problem = f"its Raft thread has been blocked for {stalled_s:.0f} s"
    if _computing_timer(store):
        return f"{problem}, applying a log entry that its log names"
    if _is_in_disk_code(consensus):
        return f"{problem}, waiting for its disk"
    return problem


def _problem_with_leader(consensus: Consensus) -> str:
    status = consensus.status()
    if status.leader is None:
        return ""  # Status and readiness report that by themselves, and it is no lag.
    if status.is_leader_silent:
        silent_s = consensus.leader_silent_s()
        return f"it has not heard from the leader {status.leader.name} for {silent_s:.0f} s"
    return "it has not caught up with the leader" if status.is_lagging else ""


async def run(consensus: Consensus, store: StateStore, on_tick: Callable[[], None]) -> None:
    """Log each stall and each silence of the leader, and call `on_tick` every second."""
    was_stalled = was_leader_silent = False
    while True:
        await next_tick(_INTERVAL_S)
        on_tick()
        stalled_s = consensus.stalled_s()
        if stalled_s and not was_stalled:
            _log_stall(consensus, store, round(stalled_s))
        elif was_stalled and not stalled_s:
            _log.info("The Raft thread has resumed")
        was_stalled = bool(stalled_s)
        if not stalled_s:  # A stalled node hears nobody, which is not the leader's fault.
            was_leader_silent = _log_silence(consensus, was_silent=was_leader_silent)


def _log_silence(consensus: Consensus, *, was_silent: bool) -> bool:
    """Log that the leader has fallen silent or is back, and return whether it is silent."""
    status = consensus.status()
    if status.leader is None:
        return False
    if status.is_leader_silent and not was_silent:
        _log.warning(
            "The leader is silent, and no other has been elected", leader=status.leader.name
        )
    elif was_silent and not status.is_leader_silent:
        _log.info("This node hears from a leader again", leader=status.leader.name)
    return status.is_leader_silent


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
