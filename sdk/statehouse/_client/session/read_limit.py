"""A limit on what a block of code reads, for a process that reads on behalf of others."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from statehouse.errors import TooLargeError


@dataclass(slots=True)
class _Limit:
    bytes_max: int
    advice: str
    read_bytes: int = 0
    is_active: bool = True

    def check(self) -> None:
        if self.is_active and self.read_bytes > self.bytes_max:
            raise TooLargeError(f"this call reads more than {self.bytes_max} bytes; {self.advice}")


_limit: ContextVar[_Limit | None] = ContextVar("read_limit", default=None)


@contextmanager
def limited_reads(bytes_max: int, advice: str) -> Iterator[None]:
    """Raise TooLargeError once the block's responses exceed a size. Replays are not counted."""
    limit = _Limit(bytes_max, advice)
    token = _limit.set(limit)
    try:
        yield
        limit.check()  # In case the block took the error for an unreadable value.
    finally:
        limit.is_active = False  # Tasks that it started have a copy of the context.
        _limit.reset(token)


def counted(message: Any) -> Any:
    """Count a response towards the current limit, if any, and return it."""
    if limit := _limit.get():
        limit.read_bytes += message.ByteSize()
        limit.check()
    return message
