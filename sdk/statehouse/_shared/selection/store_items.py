"""What the node needs to know of a LangGraph store's items, in order to select them.

The client's `store_layout.py` describes the format.
"""

import json
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from urllib.parse import unquote

from statehouse._shared.selection.attachments import fields_of
from statehouse._shared.selection.names import RESERVED, is_shortened
from statehouse._shared.selection.words import text_of

DETAILS: Final = "langgraph"
"""The field of an item's attachment that has its details."""

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


def is_item(key: str) -> bool:
    """False for other keys in the store's agents, such as those of a thread with the same id."""
    if key.startswith(RESERVED):
        return False
    return key.rpartition("/")[2].startswith(":") or is_shortened(key)


def item_text(key: str, fields: Any) -> str | None:
    """Return the text of an item for a keyword search, or None for any other record."""
    return f"{unquote(key.rpartition(':')[2])}\n{text_of(fields)}" if is_item(key) else None


def updated_at_us(attachment: bytes, committed_at_us: int) -> int:
    """Return when an item was last put. An import or a backfill commits later than that."""
    details = (fields_of(attachment) or {}).get(DETAILS)
    if not isinstance(details, str) or '"updated_at"' not in details:
        return committed_at_us
    try:
        time = datetime.fromisoformat(json.loads(details)["updated_at"])
        return min((time - _EPOCH) // _MICROSECOND, committed_at_us)
    except (ValueError, RecursionError, TypeError, KeyError):
        return committed_at_us
