"""Buffers the unsent replies of an Exchange stream, and accounts for their memory."""

from collections import deque
from collections.abc import Callable

from statehouse_proto.v2 import state_pb2

from statehouse_server.core.model import Committed
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.wire import commits

_BATCH_BYTES_MAX = 128 * 1024
"""Replies to reads share a message only up to this size. A client sees only whole messages, so on a
slow link it would take a long one for silence: 1 MB needs 4 s at 2 Mbit/s.
"""
_COMMITTED_BYTES_MAX = 1024 * 1024
"""The size after which no more commit replies are added to a message."""
_VERSION_BYTES, _RESULT_BYTES = 40, 160
"""The in-memory size of a version, and of a result without its key. Encoded, they are smaller."""


class Replies:
    """The replies of one stream that wait to be sent.

    `count_commits` records successful commits, given their start times.
    """

    def __init__(
        self, response_budget: ResponseBudget, count_commits: Callable[[list[float]], None]
    ) -> None:
        self.size_bytes = 0
        self._response_budget = response_budget
        self._account = response_budget.account()
        self._count_commits = count_commits
        self._committed: deque[tuple[int, float, Committed, int]] = deque()
        self._encoded: deque[bytes] = deque()
        self._is_closed = False

    def __bool__(self) -> bool:
        return bool(self._committed or self._encoded)

    def add(self, response: bytes) -> None:
        """Add an encoded ExchangeResponse with one reply."""
        if not self._is_closed:
            self._encoded.append(response)
            self._hold(len(response))

    def add_committed(self, call_id: int, started_s: float, committed: Committed) -> None:
        """Add the reply to a commit.

        These are encoded and counted in batches, at a third of the cost of one message each.
        """
        if self._is_closed:
            return
        size_bytes = _VERSION_BYTES * len(committed.versions)
        for result in committed.results:
            size_bytes += _RESULT_BYTES + len(result.key)
        self._committed.append((call_id, started_s, committed, size_bytes))
        self._hold(size_bytes)

    def close(self) -> None:
        """Drop all buffered and future replies, because the client is gone."""
        self._is_closed = True
        self._committed.clear()
        self._encoded.clear()
        self._hold(-self.size_bytes)

    def next_message(self, start: bytes) -> tuple[bytes, int]:
        """The next message and its number of replies: at least one, and as many as fit.

        `start` is an encoded ExchangeResponse with the message's other fields.
        """
        response = state_pb2.ExchangeResponse()
        count = self._fill_committed(response) if self._committed else 0
        message = start + response.SerializeToString()
        if not self._encoded:
            return message, count
        parts, size_bytes = [message], len(message)
        while self._encoded:
            reply_bytes = len(self._encoded[0])
            if count and size_bytes + reply_bytes > _BATCH_BYTES_MAX:
                break
            # Encoded messages of repeated fields may be concatenated.
            parts.append(self._encoded.popleft())
            size_bytes += reply_bytes
            self._hold(-reply_bytes)
            count += 1
        return b"".join(parts), count

    def _fill_committed(self, response: state_pb2.ExchangeResponse) -> int:
        add, waiting = response.replies.add, self._committed
        size_bytes = 0
        all_started_s: list[float] = []
        while waiting and size_bytes < _COMMITTED_BYTES_MAX:
            call_id, started_s, committed, held_bytes = waiting.popleft()
            reply = add()
            reply.id = call_id
            commits.fill_committed(reply.commit, committed)
            size_bytes += held_bytes
            all_started_s.append(started_s)
        self._hold(-size_bytes)
        self._count_commits(all_started_s)
        return len(all_started_s)

    def _hold(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._response_budget.hold(self._account, size_bytes)
