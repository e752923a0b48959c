"""Logs what somebody has to mend: disks without room, wrong clocks, settings without effect."""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Final

from statehouse_server.logs import Log
from statehouse_server.node.expiry import CLOCK_DIFFERENCE_S_MAX
from statehouse_server.node.translation import known_self

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from statehouse_cluster.interfaces import Status
    from statehouse_cluster.settings import ClusterSettings

_AGAIN_S: Final = 3600.0
"""A fault that lasts is logged once in this time."""

_log = Log("node")


class FaultLog:
    """What was logged of one node's faults, and when.

    clocks_ahead_s: how far the clocks of others are ahead of this leader's.
    """

    def __init__(
        self, settings: ClusterSettings, clocks_ahead_s: Callable[[], Mapping[str, float]]
    ) -> None:
        self._settings = settings
        self._clocks_ahead_s = clocks_ahead_s
        self._logged_s: dict[str, float] = {}

    def note(self, status: Status) -> None:
        """Logs the faults that this status shows, unless they were logged lately."""
        now_s = time.monotonic()
        for fault, facts in self._faults(status):
            if now_s >= self._logged_s.get(fault, -math.inf) + _AGAIN_S:
                self._logged_s[fault] = now_s
                _log.warning(fault, **facts)

    def _faults(self, status: Status) -> Iterator[tuple[str, Mapping[str, object]]]:
        known, actual = known_self(status), self._settings.client_address
        if known and (address := known.client_address) != actual:
            yield "Clients are sent to another address", {"known": address, "actual": actual}
        if known and self._settings.peer_listen and not known.peer_address:
            yield "This node takes no members: it was founded without a peer address", {}
        if not status.ready:
            return
        if full := [one.member.name for one in status.members if one.voter and not one.has_room]:
            yield f"Too little is free on the data disks of {', '.join(full)}", {}
        clocks = self._clocks_ahead_s().items()
        if far := {name: f"{s:+.0f} s" for name, s in clocks if abs(s) > CLOCK_DIFFERENCE_S_MAX}:
            yield "Clocks differ from that of this node, which leads", far
