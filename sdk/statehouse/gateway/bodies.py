"""Reads request bodies within limits on their size, their time, and their total memory."""

import asyncio
from typing import Final

from starlette.types import Receive

from statehouse import OverloadedError, TooLargeError
from statehouse.gateway.errors import GatewayError
from statehouse.limits import MESSAGE_BYTES_MAX, UPLOAD_BYTES_MAX

BODY_BYTES_MAX: Final = 2 * UPLOAD_BYTES_MAX + MESSAGE_BYTES_MAX
"""Fits the largest transaction, even in base64 or as JSON text inside a string."""
TOTAL_BYTES_MAX: Final = 2 * BODY_BYTES_MAX
"""The bodies of all requests in progress."""
SMALL_BYTES_MAX: Final = 64 * 1024
"""Bodies up to this size are always accepted, so that large ones cannot shut them out."""
REQUESTS_MAX: Final = 4096
READ_TIMEOUT_S: Final = 120.0


class Budget:
    """What the requests in progress hold. Bytes count as they arrive, not as they are announced."""

    def __init__(self) -> None:
        self.requests = 0
        self.size_bytes = 0


class Reservation:
    """One request's share of the budget, for the duration of a `with` block."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._size_bytes = 0

    def __enter__(self) -> "Reservation":
        if self._budget.requests >= REQUESTS_MAX:
            raise OverloadedError(f"the gateway has {REQUESTS_MAX} requests open; retry later")
        self._budget.requests += 1
        return self

    def __exit__(self, *_: object) -> None:
        self._budget.requests -= 1
        self._budget.size_bytes -= self._size_bytes

    async def read(self, receive: Receive, content_length: str) -> bytes:
        """Return the whole body."""
        if content_length.isdecimal():
            _check_size(int(content_length))
        parts = []
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                while (message := await receive())["type"] == "http.request":
                    parts.append(message.get("body", b""))
                    self._add(len(parts[-1]))
                    if not message.get("more_body"):
                        return b"".join(parts)
        except TimeoutError:
            pass
        raise GatewayError(408, "RequestTimeout", "the request body did not arrive; send it again")

    def _add(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._budget.size_bytes += size_bytes
        _check_size(self._size_bytes)
        if self._size_bytes > SMALL_BYTES_MAX and self._budget.size_bytes > TOTAL_BYTES_MAX:
            raise OverloadedError("the gateway is receiving too many large requests; retry later")


def _check_size(size_bytes: int) -> None:
    if size_bytes > BODY_BYTES_MAX:
        raise TooLargeError(f"a request body has at most {BODY_BYTES_MAX} bytes; split the request")
