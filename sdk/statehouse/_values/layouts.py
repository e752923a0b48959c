"""The version of the layout in which an integration stores its data.

A record without a version has layout 1, the only one so far. A later layout must name itself in the
records that it writes, so that this release rejects them instead of misreading them. See
docs/compatibility.md#formats.
"""

from collections.abc import Mapping
from typing import Any, Final

from statehouse._values.embedding import fields_of
from statehouse.errors import InvalidRequestError

LAYOUT: Final = 1
FIELD: Final = "statehouse_layout"
"""A field of a record's attachment; for a LangGraph checkpoint, of its value."""

_ENCODED_FIELD: Final = FIELD.encode()


def check_layout(key: str, attachment: bytes) -> None:
    """Raise InvalidRequestError if a record's attachment names another layout."""
    # Searching is cheaper than decoding, which copies the vectors.
    if _ENCODED_FIELD in attachment:
        check_layout_field(key, fields_of(attachment) or {})


def check_layout_field(key: str, fields: Mapping[str, Any]) -> None:
    """Raise InvalidRequestError if a record's fields name another layout."""
    if fields.get(FIELD, LAYOUT) != LAYOUT:
        raise InvalidRequestError(
            f"{key!r} has layout {fields[FIELD]!r:.60}, but this release reads {LAYOUT}; upgrade"
            " this client to read it"
        )
