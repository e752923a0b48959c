"""Walks a stretch of names in one table: those that begin alike, from a place on, either way."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, TypeVar

from statehouse_server.core.keys import escaped, terminated

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from statehouse_server.core.keys import Table
    from statehouse_server.storage.table_rows import Row, Rows

Found = TypeVar("Found")

# Marks begin with 0x00, which is stored as 0x00 0xFF; every name that a client gives comes later.
_BEHIND_MARKS = b"\x01"
# No byte of UTF-8 is so high, so nothing that begins with a prefix comes behind it.
_BEHIND_ALL = b"\xff"


class PrefixScan(NamedTuple):
    """Names with `prefix`, behind `after` in the order walked; "" leaves either out."""

    prefix: str = ""
    after: str = ""
    reverse: bool = False

    def walk(self, rows: Rows, table: Table, inside: bytes, start: bytes = b"") -> Iterator[Row]:
        """The rows of these names; inside: what their keys begin with.

        start: the key to begin with, itself included, where the walk is taken up again.
        """
        lowest, highest = self.bounds(inside)
        after = inside + terminated(self.after) if self.after else b""
        if self.reverse:
            for row in rows.backward(table, start or min(after or highest, highest), inside):
                if row[0] < lowest:
                    return
                if row[0] != after:
                    yield row
        else:
            begin = inside + escaped(self.prefix)
            for batch in rows.batches(table, start or max(after, lowest), begin):
                # Only the first row may be the one behind which the stretch begins.
                yield from batch[1:] if batch[0][0] == after else batch

    def bounds(self, inside: bytes) -> tuple[bytes, bytes]:
        """Every name with the prefix lies between these two, whatever `after` says."""
        begin = inside + escaped(self.prefix)
        return begin if self.prefix else inside + _BEHIND_MARKS, begin + _BEHIND_ALL

    def holds(self, name: str) -> bool:
        """Whether a name lies in the stretch."""
        place, after = escaped(name), escaped(self.after)
        if not place.startswith(escaped(self.prefix) or (b"" if name[:1] > "\x00" else b"\xff")):
            return False
        return not after or (place < after if self.reverse else place > after)


def side_by_side(
    here: Iterator[tuple[str, Found] | None], there: Iterator[tuple[str, Found] | None]
) -> Iterator[tuple[str, Found | None, Found | None] | None]:
    """Merges two walks into one by key, in bytewise order."""
    a = yield from _next(here)
    b = yield from _next(there)
    # UTF-8 sorts by bytes as Python sorts by characters.
    while a is not None or b is not None:
        if a is not None and (b is None or a[0] < b[0]):
            yield a[0], a[1], None
            a = yield from _next(here)
        elif b is not None and (a is None or b[0] < a[0]):
            yield b[0], None, b[1]
            b = yield from _next(there)
        elif a is not None and b is not None:
            yield a[0], a[1], b[1]
            a = yield from _next(here)
            b = yield from _next(there)


def _next(
    walk: Iterator[tuple[str, Found] | None],
) -> Generator[None, None, tuple[str, Found] | None]:
    for found in walk:
        if found is not None:
            return found
        yield None
    return None
