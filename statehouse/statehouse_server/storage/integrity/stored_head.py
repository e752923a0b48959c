"""Tells the rows of commits that were made after a view from rows that point past the head."""

from statehouse_server.core import codec
from statehouse_server.core.codec import Head
from statehouse_server.core.keys import META_STATE, Table
from statehouse_server.storage.table_rows import Rows


def stored_head(rows: Rows) -> Head:
    """Returns the head as it is now.

    It is written together with the rows of its commits, so it covers every genuine row that was
    read before this call.
    """
    row = rows.get(Table.META, META_STATE)
    return Head() if row is None else codec.decode_state(row).head


def is_past_head(rows: Rows, commit_ts: int, last: int) -> bool:
    """Whether a commit has not been made yet. `last` is that of the view."""
    return commit_ts > last and commit_ts > stored_head(rows).commit_ts
