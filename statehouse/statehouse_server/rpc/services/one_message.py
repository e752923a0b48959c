"""Collects the reply to a read of pages as one message, for the exchange stream."""

from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from statehouse_server.rpc.backpressure import scheduler
from statehouse_server.rpc.services import range_reads

_SHORT_S: Final = 0.5
"""A read that takes longer starts again as a stream, which has keepalives."""
_PART_OVERHEAD_BYTES: Final = 256


class OneMessage:
    """Collects a reply in turns, for as long as it is short."""

    def __init__(
        self,
        reply: range_reads.Rows,
        now_s: Callable[[], float],
        bytes_max: int,
        is_long: Callable[[], bool] = lambda: False,
    ) -> None:
        self._reply = reply
        self._now_s = now_s
        self._bytes_left = bytes_max
        self._is_long = is_long
        self._stop_at_s = now_s() + _SHORT_S
        self._collected: list[Any] = []
        self.message: Message | None = None

    def run_turn(self) -> bool:
        """Returns whether it needs another."""
        now_s, (rows, size_bytes, build) = self._now_s, self._reply
        pause_at_s = now_s() + scheduler.TURN_S
        for row in rows:
            if row is not None:
                self._collected.append(row)
                self._bytes_left -= size_bytes(row) + _PART_OVERHEAD_BYTES
                if self._bytes_left < 0:
                    return False
            if now_s() >= pause_at_s:
                return not self._is_long() and pause_at_s < self._stop_at_s
        self.message = build(self._collected)
        return False
