"""Marks the commits of an import, and repeats a step that another writer has overtaken."""

from collections.abc import Awaitable, Callable
from typing import Final

from statehouse import AsyncStatehouse, AsyncTransaction, ConflictError, StaleOwnerError
from statehouse._shared.replicated import markers
from statehouse._toolkit.both_clients import raising_abort_cause
from statehouse.conversations.model import IMPORT_REASON
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations._base.migration import Counts

POSITION: Final = markers.PREFIX + "source_position"
"""Marks how far the source had come when it was read: a time or a row's id, which only grows."""


def begin_import(
    client: AsyncStatehouse, actor: str = "", *, position: float | None = None, run_id: str = ""
) -> AsyncTransaction:
    """Begin a commit that is known as an import's even after an erasure."""
    extra = markers.keep("reason", extra=None if position is None else {POSITION: str(position)})
    return client.begin_transaction(actor=actor, reason=IMPORT_REASON, run_id=run_id, extra=extra)


async def run_step(
    client: AsyncStatehouse, counts: Counts, name: str, step: Callable[[], Awaitable[None]]
) -> None:
    """Run a step that reads one entry's copy and then writes it, and record why it was skipped."""
    try:
        with counts.skip_invalid(name), raising_abort_cause():
            await retry_conflicts(client, step)
    except (ConflictError, StaleOwnerError):
        counts.skipped.append(f"{name}: it is in use in Statehouse; repeat the import")
