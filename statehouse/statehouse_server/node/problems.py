"""Logs problems that need an operator: full disks, clock skew and ineffective settings."""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from statehouse_cluster.interfaces import ClockOffset, Status
from statehouse_cluster.settings import ClusterSettings

from statehouse_server.logs import Log
from statehouse_server.node.clock import is_skewed
from statehouse_server.node.translation import own_member

_REPEAT_INTERVAL_S: Final = 3600.0
"""A persistent problem is logged once per interval."""

_log = Log("node")


class ProblemLog:
    """Rate-limited warnings about a node's problems.

    Args:
        clock_offsets: Returns how far each member's clock is ahead of this leader's.
    """

    def __init__(
        self, settings: ClusterSettings, clock_offsets: Callable[[], Mapping[str, ClockOffset]]
    ) -> None:
        self._settings = settings
        self._clock_offsets = clock_offsets
        self._logged_s: dict[str, float] = {}

    def record(self, status: Status) -> None:
        """Log the problems in `status`, unless they were logged recently."""
        now_s = time.monotonic()
        for message, fields in self._problems(status):
            if now_s >= self._logged_s.get(message, -math.inf) + _REPEAT_INTERVAL_S:
                self._logged_s[message] = now_s
                _log.warning(message, **fields)

    def _problems(self, status: Status) -> Iterator[tuple[str, Mapping[str, object]]]:
        self_status, configured_address = own_member(status), self._settings.client_address
        if self_status and (address := self_status.client_address) != configured_address:
            yield (
                "Advertised client address is out of date",
                {"known": address, "actual": configured_address},
            )
        if self_status and self._settings.peer_listen and not self_status.peer_address:
            yield "Cannot add members: this node was bootstrapped without a peer address", {}
        if status.directory_fault:
            yield "A directory cannot be written", {"error": status.directory_fault}
        if not status.ready:
            return
        voters = [peer for peer in status.members if peer.voter]
        if full_members := [peer.name for peer in voters if not peer.has_disk_space]:
            yield f"Low disk space on {', '.join(full_members)}", {}
        clocks = self._clock_offsets().items()
        if skewed := {
            name: f"{offset.min_s:+.0f} s" for name, offset in clocks if is_skewed(offset)
        }:
            yield "Clock skew between members and this leader", skewed
