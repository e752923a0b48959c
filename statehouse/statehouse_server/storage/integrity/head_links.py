"""Decides whether the hash chain still links a client's saved head to the data that it reads.

A trimmed range stores the hashes at both its ends, but nothing ties one to the other. Whoever can
write to the files can change the commits on one side, and leave the other side as it is.
"""

from collections.abc import Iterable
from typing import Final

from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    compacted_range_at,
    is_compacted_range,
    watermark_of,
)
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, number_of, u64
from statehouse_server.storage.table_rows import Rows

_SEARCHED_BYTES_MAX: Final = 256 * 1024
"""How much of the events one read may search for a trimmed range, before it assumes one."""


def require_link(rows: Rows, head_ts: int, commits: Iterable[int]) -> None:
    """Raises RequestError unless no trimmed range lies between a head and any of these commits."""
    points = [head_ts, *commits]
    first, last = min(points), max(points)
    own_range = compacted_range_at(rows, head_ts)
    has_lost_its_hash = own_range is not None and own_range.last != head_ts
    if has_lost_its_hash or _may_have_trimmed_range(rows, first, last):
        raise RequestError(
            Reason.UNVERIFIABLE,
            f"retention may have trimmed commits from commit_ts {first} to {last}, so the head "
            f"at commit_ts {head_ts} cannot vouch for this read. Read with verified=True, and "
            "check the history with `statehousectl verify --witness FILE`",
        )


def _may_have_trimmed_range(rows: Rows, after: int, through: int) -> bool:
    through = min(through, watermark_of(rows, EVERYTHING).events)
    if through <= after:
        return False
    if compacted_range_at(rows, through) is not None:
        return True
    size_bytes = 0
    for key, row in rows.backward(Table.EVENTS, u64(through), b""):
        if number_of(key) <= after:
            break
        size_bytes += len(row)
        if is_compacted_range(row) or size_bytes > _SEARCHED_BYTES_MAX:
            return True
    return False
