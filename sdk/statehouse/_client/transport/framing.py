"""The framing of an exchange: one stream that multiplexes many calls to a node."""

from typing import Any, Final

import grpc
from statehouse_proto.services import STATE_SERVICE, methods
from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.varints import varint

METHOD: Final = methods(STATE_SERVICE)["Exchange"]

FIELDS: Final = {
    "Commit": "commit",
    "Get": "get",
    "GetMany": "get_many",
    "ListKeys": "list_keys",
    "Scan": "scan",
    "ReadMany": "read_many",
}
"""The methods whose calls an exchange may carry, and the field that holds each."""

FULL_BYTES: Final = 512 * 1024
"""No more calls are added to a message of this size."""

CALL_BYTES_MAX: Final = 128 * 1024
"""A larger call gets its own RPC. This avoids head-of-line blocking, and a node reads only a few
such RPCs at a time.
"""

REPLY_BYTES_MAX: Final = 128 * 1024
"""A larger reply to a point read gets its own RPC too, unless the link has proved to be fast."""

IDLE_S: Final = 50.0
"""An exchange is closed after this long without calls. That is longer than most waits for a model,
and shorter than the idle timeout of 60 s that many load balancers have by default.
"""


class ExchangeClosed(Exception):
    """The exchange has ended; the call was not sent. Open a new one."""


class TooLargeForExchange(Exception):
    """The call needs an RPC of its own; it was not sent."""


class ReplyLost(Exception):
    """The exchange ended before the reply. `error` is gRPC's, or None if the node closed it."""

    def __init__(self, error: grpc.RpcError | None) -> None:
        super().__init__(str(error))
        self.error = error


_LENGTH_DELIMITED: Final = 2
_TAGS: Final = {
    field.name: varint(field.number << 3 | _LENGTH_DELIMITED)
    for field in state.Call.DESCRIPTOR.fields
}
_REPLY_LIMIT_FIELD: Final = state.Call(reply_bytes_max=REPLY_BYTES_MAX).SerializeToString()


def encode(call_id: int, field: str, request: Any, allows_large_reply: bool = True) -> bytes:
    """Encode one call as an ExchangeRequest. `request` may already be serialized.

    Concatenating the results for several calls gives one message with all of them.
    """
    body: bytes = request if isinstance(request, bytes) else request.SerializeToString()
    number, size = varint(call_id), varint(len(body))
    limit = b"" if allows_large_reply else _REPLY_LIMIT_FIELD
    total_size = varint(2 + len(number) + len(size) + len(body) + len(limit))
    return b"".join((b"\x0a", total_size, b"\x08", number, _TAGS[field], size, body, limit))
