"""Reads MessagePack of any size in bounded steps, including the items of a list without its header.

A library decodes a value all at once, which holds the GIL, and allocates whatever a hostile header
declares. So it gets only short values that are known to be complete. A longer one is read as a flat
sequence of strings and numbers, which is all that a search needs.
"""

from collections.abc import Container, Iterable, Iterator
from typing import Any, Final, NamedTuple

from msgspec import MsgspecError, Raw, msgpack

from statehouse_server.core.text_encodings import MSGPACK_NUMBERS
from statehouse_server.core.text_steps import WINDOW_BYTES

DECODED_BYTES_MAX: Final = 128 * 1024
"""The longest value that is decoded at once."""
MALFORMED: Final = (MsgspecError, ValueError, TypeError, RecursionError, OverflowError)
"""What decoders raise for data of another format."""

_COUNTED_TOKENS_MAX: Final = 4096
# From https://github.com/msgpack/msgpack/blob/master/spec.md#formats, by a value's first byte.
_WITH_FIXED_SIZE: Final = {
    **{0x80 + size: ("map", size) for size in range(16)},
    **{0x90 + size: ("array", size) for size in range(16)},
    **{0xA0 + size: ("str", size) for size in range(32)},
    **{0xD4 + power: ("ext", 2**power) for power in range(5)},
}
_WITH_SIZE_FIELD: Final = {
    **{0xC4 + power: ("bin", 2**power) for power in range(3)},
    **{0xC7 + power: ("ext", 2**power) for power in range(3)},
    **{0xD9 + power: ("str", 2**power) for power in range(3)},
    **{0xDB + power: ("array", 2**power) for power in (1, 2)},
    **{0xDD + power: ("map", 2**power) for power in (1, 2)},
}
_check_complete = msgpack.Decoder(Raw).decode


class ByteStream:
    """Reads a value that is stored in parts, holding one part at a time."""

    def __init__(self, parts: Iterable[bytes]) -> None:
        self._parts = iter(parts)
        self._data = b""
        self._offset = 0

    def peek(self, size: int) -> bytes:
        """Returns the next bytes without consuming them; fewer only at the end."""
        data = self._data[self._offset : self._offset + size]
        while len(data) < size and (part := next(self._parts, b"")):
            self._data, self._offset = data + part, 0
            data = self._data[:size]
        return data

    def read(self, size: int) -> bytes:
        """Raises ValueError if fewer bytes are left."""
        data = self.peek(size)
        if len(data) != size:
            raise ValueError("the value ends early")
        self._offset += size
        return data

    def read_line(self) -> bytes:
        """Raises ValueError if no line ends soon."""
        return self.read(self.peek(DECODED_BYTES_MAX).index(b"\n") + 1)

    def windows(self, size: int) -> Iterator[bytes]:
        """Consumes this many bytes, a window at a time. Raises ValueError if fewer are left."""
        for start in range(0, size, WINDOW_BYTES):
            yield self.read(min(WINDOW_BYTES, size - start))

    def rest(self) -> Iterator[bytes]:
        """Consumes all that is left, a window at a time."""
        while window := self.peek(WINDOW_BYTES):
            self._offset += len(window)
            yield window


class LongText(NamedTuple):
    """A text in UTF-8. It must be consumed before the next value of its stream."""

    windows: Iterable[bytes]


def decode(data: Any) -> Any:
    """Decodes one short value. Raises one of MALFORMED."""
    _check_complete(data)
    return msgpack.decode(data)


def values_in(stream: ByteStream) -> Iterator[Any]:
    """Yields consecutive values, and "" after other steps. Raises one of MALFORMED."""
    data = stream.peek(DECODED_BYTES_MAX + 1)
    if len(data) > DECODED_BYTES_MAX:
        return _flattened(stream)
    try:
        return iter([decode(data)])
    except MALFORMED:
        count = _count_values(data)
    if count is None:
        return _flattened(stream)
    values: list[Any] = decode(b"\xdd" + count.to_bytes(4) + data)
    return iter(values)


def has_only_extensions(data: bytes, known: Container[bytes]) -> bool:
    """Whether data is a short sequence of extensions whose contents are all known."""
    offset = 0
    while offset < len(data) <= DECODED_BYTES_MAX:
        kind, header_bytes, size = _header_at(data, offset)
        offset += header_bytes + size
        if kind != "ext" or data[offset - size : offset] not in known:
            return False
    return offset == len(data)


def _count_values(data: bytes) -> int | None:
    """Returns the number of outermost values; None if counting them would be a long step."""
    offset = count = awaited = 0
    for _ in range(_COUNTED_TOKENS_MAX):
        if offset >= len(data):
            return count
        if awaited:
            awaited -= 1
        else:
            count += 1
        kind, header_bytes, size = _header_at(data, offset)
        offset += header_bytes
        if kind in ("array", "map"):
            awaited += 2 * size if kind == "map" else size
        else:
            offset += size
    return None


def _header_at(data: bytes, offset: int) -> tuple[str, int, int]:
    """Returns a value's type, the size of its header, and its number of bytes or items."""
    first = data[offset]
    if first in _WITH_FIXED_SIZE:
        kind, size = _WITH_FIXED_SIZE[first]
        width = 0
    elif first in _WITH_SIZE_FIELD:
        kind, width = _WITH_SIZE_FIELD[first]
        size = int.from_bytes(data[offset + 1 : offset + 1 + width])
    else:
        return "scalar", 1, MSGPACK_NUMBERS[first].size if first in MSGPACK_NUMBERS else 0
    return kind, 1 + width + (kind == "ext"), size


def _flattened(stream: ByteStream) -> Iterator[Any]:
    previous = None
    while start := stream.peek(5):
        kind, header_bytes, size = _header_at(start, 0)
        header = stream.read(header_bytes)
        value: Any = ""
        is_long = size > DECODED_BYTES_MAX
        # The contents of a long extension or of nested MessagePack are simply the next values.
        has_values = (kind == "ext" and is_long) or (kind == "bin" and previous == "msgpack")
        if has_values or kind in ("array", "map"):
            pass
        elif (kind == "str" and is_long) or (kind == "bin" and previous == "json"):
            value = LongText(stream.windows(size))
        elif kind == "bin":
            for _ in stream.windows(size):
                yield ""
        else:
            value = msgpack.decode(header + stream.read(size))
        previous = value
        yield value
