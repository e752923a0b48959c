"""Prefix scan over one table, forward or reverse, from a start key."""

from collections.abc import Callable, Generator, Iterator
from typing import NamedTuple, TypeVar

from statehouse_server.core.keys import Table, escaped, terminated
from statehouse_server.core.limits import NAME_BYTES_MAX
from statehouse_server.core.pauses import Pause
from statehouse_server.storage.table_rows import Row, Rows

Item = TypeVar("Item")

# System records start with 0x00, stored as 0x00 0xFF; every client name sorts after them.
_AFTER_SYSTEM_RECORDS = b"\x01"
# 0xFF never occurs in UTF-8, so prefix + 0xFF sorts after every name with that prefix.
_AFTER_ALL = b"\xff"
# Longer than any name, so prefix + this sorts after every name with that prefix.
LAST_SUFFIX = chr(0x10FFFF) * (NAME_BYTES_MAX // 4 + 1)


class PrefixScan(NamedTuple):
    """The names with `prefix` that come after `after` in scan order; both are optional."""

    prefix: str = ""
    after: str = ""
    reverse: bool = False

    def walk(self, rows: Rows, table: Table, scope: bytes, start: bytes = b"") -> Iterator[Row]:
        """Yields the rows of these names, whose row keys start with `scope`.

        `start` resumes a scan at that row key, inclusive.
        """
        lowest, highest = self.bounds(scope)
        after = scope + terminated(self.after) if self.after else b""
        if self.reverse:
            for row in rows.backward(table, start or min(after or highest, highest), scope):
                if row[0] < lowest:
                    return
                if row[0] != after:
                    yield row
        else:
            for batch in self.batches(rows, table, scope, start or max(after, lowest)):
                # Only the first row can be `after` itself.
                yield from batch[1:] if batch[0][0] == after else batch

    def batches(self, rows: Rows, table: Table, scope: bytes, start: bytes) -> Iterator[list[Row]]:
        """Yields the rows with the prefix in ascending lists, from the row key `start` on."""
        return rows.batches(table, start, scope + escaped(self.prefix))

    def bounds(self, scope: bytes) -> tuple[bytes, bytes]:
        """Returns the lower and upper bound of all names with the prefix, ignoring `after`."""
        begin = scope + escaped(self.prefix)
        return begin if self.prefix else scope + _AFTER_SYSTEM_RECORDS, begin + _AFTER_ALL

    def includes(self, name: str) -> bool:
        """Whether the scan includes a name."""
        encoded, after = escaped(name), escaped(self.after)
        if not encoded.startswith(escaped(self.prefix) or (b"" if name[:1] > "\x00" else b"\xff")):
            return False
        return not after or (encoded < after if self.reverse else encoded > after)


def common_prefixes(
    names: Callable[[PrefixScan], Iterator[str | Pause]], scan: PrefixScan, delimiter: str
) -> Iterator[str | Pause]:
    """Cuts the names of a scan off after the first delimiter that follows the prefix, as S3 does.

    Each result is yielded once, and the scan seeks past the other names that begin with it.
    """

    def group_of(name: str) -> str:
        end = name.find(delimiter, len(scan.prefix))
        return "" if end < 0 else name[: end + len(delimiter)]

    group = group_of(scan.after)
    while True:
        if group:
            scan = scan._replace(after=group if scan.reverse else group + LAST_SUFFIX)
        for name in names(scan):
            group = "" if name is None else group_of(name)
            yield group or name
            if group:
                break
        else:
            return


def join_by_key(
    left: Iterator[tuple[str, Item] | Pause], right: Iterator[tuple[str, Item] | Pause]
) -> Iterator[tuple[str, Item | None, Item | None] | Pause]:
    """Joins two scans by key, in bytewise order."""
    a = yield from _next(left)
    b = yield from _next(right)
    # Python's order of code points is the bytewise order of UTF-8.
    while a is not None or b is not None:
        if a is not None and (b is None or a[0] < b[0]):
            yield a[0], a[1], None
            a = yield from _next(left)
        elif b is not None and (a is None or b[0] < a[0]):
            yield b[0], None, b[1]
            b = yield from _next(right)
        elif a is not None and b is not None:
            yield a[0], a[1], b[1]
            a = yield from _next(left)
            b = yield from _next(right)


def _next(
    walk: Iterator[tuple[str, Item] | Pause],
) -> Generator[Pause, None, tuple[str, Item] | None]:
    for item in walk:
        if item is not None:
            return item
        yield None
    return None
