"""Tells whether a namespace is a copy whose first import has not finished.

Such a copy can be used at once, but whatever looks through all threads must say that some are
missing. The importer owns the record: see `SourceRecord`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.errors import TrimmedError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

IMPORT_KEY: Final = "import"
UNFINISHED_FIELD: Final = "unfinished"

INCOMPLETE_COPY_NOTICE: Final = (
    "This copy is incomplete: its first import has not finished, so older threads and some memories"
    " may be missing. If statehouse-import has stopped, run it again."
)


@for_both_clients
async def is_copy_incomplete(client: AsyncStatehouse, at: int | None = None) -> bool:
    """Return whether a first import had begun, but not finished, at a commit or else now.

    It is False for a user who may not read the namespace's settings.
    """
    # Ask first, because a node logs every request that it denies.
    access = await client.auth.check_access("read", SETTINGS_AGENT)
    if not access.allowed:
        return False
    try:
        record = await client.get_state(SETTINGS_AGENT, IMPORT_KEY, at=at)
    except TrimmedError:
        record = await client.get_state(SETTINGS_AGENT, IMPORT_KEY)
    return isinstance(record.value, dict) and bool(record.value.get(UNFINISHED_FIELD))
