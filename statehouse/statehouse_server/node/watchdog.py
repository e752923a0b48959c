"""Notices when a node stops making progress, from outside the Raft thread that may be stuck."""

from collections.abc import Callable
from typing import Final

from statehouse_cluster.consensus import Consensus

from statehouse_server.logs import Log
from statehouse_server.ticks import next_tick

_INTERVAL_S: Final = 1.0

_log = Log("node")


def health_problem(consensus: Consensus) -> str:
    """Return why the node is not making progress, or "" if it is."""
    if stalled_s := consensus.stalled_s():
        return f"its Raft thread has been blocked for {stalled_s:.0f} s, probably by its disk"
    return "it has not caught up with the leader" if consensus.status().is_lagging else ""


async def run(consensus: Consensus, on_tick: Callable[[], None]) -> None:
    """Log the start and the end of each stall, and call `on_tick` every second, until cancelled."""
    was_stalled = False
    while True:
        await next_tick(_INTERVAL_S)
        on_tick()
        stalled_s = consensus.stalled_s()
        if stalled_s and not was_stalled:
            _log.warning("The Raft thread is blocked; check the disk", seconds=round(stalled_s))
        elif was_stalled and not stalled_s:
            _log.info("The Raft thread has resumed")
        was_stalled = bool(stalled_s)
