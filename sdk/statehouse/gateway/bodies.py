"""Limits on the size, the time and the total memory of request and response bodies."""

import asyncio
import re
from collections import Counter
from typing import Final

from starlette.types import Receive

from statehouse import TooLargeError
from statehouse.errors import OverloadedError
from statehouse.gateway.errors import GatewayError
from statehouse.limits import MESSAGE_BYTES_MAX, UPLOAD_BYTES_MAX

BODY_BYTES_MAX: Final = 2 * UPLOAD_BYTES_MAX + MESSAGE_BYTES_MAX
"""Fits the largest transaction, even in base64 or as JSON text inside a string."""
TOTAL_BYTES_MAX: Final = 2 * BODY_BYTES_MAX
"""The requests and responses in progress, including `ITEM_BYTES` for each item of a request."""
USER_SHARE_BYTES: Final = 4 * 1024 * 1024
"""A user may hold this much even beyond the total, so that one user cannot shut out the others."""
ITEM_BYTES: Final = 64
"""About what a JSON item takes once it is parsed. `[],` is 3 bytes of text."""
ITEMS_MAX: Final = 4_000_000
VALUE_ITEMS_MAX: Final = 1_000_000
"""Without the numbers of vectors. Python checks these one by one, while all other requests wait."""
SMALL_BYTES_MAX: Final = 64 * 1024
"""Bodies up to this size are always accepted, so that large ones cannot shut them out."""
READ_TIMEOUT_S: Final = 120.0

_UP_TO_NEXT_ITEM: Final = rb'(?:[^",\[{]++|"(?:[^"\\]++|\\.)*+")*+[,\[{]'
"""Skips strings, and never backtracks."""


class Budget:
    """What the requests in progress hold. Bytes count as they arrive, not as they are announced."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.bytes_by_owner: Counter[object] = Counter()


class Reservation:
    """One request's share of the budget, for the duration of a `with` block."""

    def __init__(self, budget: Budget, owner: object = None) -> None:
        self._budget, self._owner = budget, owner
        self._size_bytes = 0

    def __enter__(self) -> "Reservation":
        return self

    def __exit__(self, *_: object) -> None:
        self._count(-self._size_bytes)

    async def read(self, receive: Receive, content_length: str) -> bytes:
        """Return the whole body."""
        if content_length.isdecimal():
            _check_size(int(content_length))
        parts = []
        try:
            async with asyncio.timeout(READ_TIMEOUT_S):
                while (message := await receive())["type"] == "http.request":
                    parts.append(message.get("body", b""))
                    _check_size(self._size_bytes + len(parts[-1]))
                    self.add(len(parts[-1]))
                    if not message.get("more_body"):
                        body = b"".join(parts)
                        if content_length.isdecimal() and len(body) != int(content_length):
                            break
                        self.add(ITEM_BYTES * min(_item_count(body), ITEMS_MAX))
                        return body
        except TimeoutError:
            pass
        raise GatewayError(408, "RequestTimeout", "the request body did not arrive; send it again")

    def add(self, size_bytes: int, *, can_reject: bool = True) -> None:
        """Count more memory, and raise OverloadedError if the gateway has too little."""
        self._count(size_bytes)
        others_bytes = self._budget.size_bytes - self._size_bytes
        if (
            can_reject
            and self._size_bytes > SMALL_BYTES_MAX
            # No request needs more than half the total to be free, or it might never run.
            and others_bytes + min(self._size_bytes, BODY_BYTES_MAX) > TOTAL_BYTES_MAX
            and self._budget.bytes_by_owner[self._owner] > USER_SHARE_BYTES
        ):
            raise OverloadedError("the gateway is handling too many large bodies; retry later")

    def _count(self, size_bytes: int) -> None:
        by_owner = self._budget.bytes_by_owner
        self._size_bytes += size_bytes
        self._budget.size_bytes += size_bytes
        by_owner[self._owner] += size_bytes
        if not by_owner[self._owner]:
            del by_owner[self._owner]


def check_items(body: bytes, items_max: int) -> None:
    """Raise TooLargeError if a JSON text has more items, without parsing it."""
    if len(body) <= items_max or _item_count(body) <= items_max:
        return
    # Some may be inside strings, which takes longer to find out.
    if re.match(b"(?:%b){%d}+" % (_UP_TO_NEXT_ITEM, items_max + 1), body):
        raise TooLargeError(
            f"a request body has at most {VALUE_ITEMS_MAX} JSON items, or {ITEMS_MAX} with its"
            " vectors; split the request, or send the value as a string or as value_base64"
        )


def _item_count(body: bytes) -> int:
    """Return an upper bound on the items of a JSON text."""
    return sum(map(body.count, b",[{"))


def _check_size(size_bytes: int) -> None:
    if size_bytes > BODY_BYTES_MAX:
        raise TooLargeError(f"a request body has at most {BODY_BYTES_MAX} bytes; split the request")
