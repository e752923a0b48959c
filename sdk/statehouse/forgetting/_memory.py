"""Erases one memory with the recorded requests that may quote it, for the CLI and the console."""

from dataclasses import dataclass, replace
from typing import Any

from statehouse import AsyncStatehouse
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.erasing import examine_erasure
from statehouse.errors import StatehouseError
from statehouse.forgetting._customer import requests
from statehouse.forgetting._customer.erasing import erase_versions
from statehouse.forgetting._customer.items import Address
from statehouse.forgetting._customer.report import RUNNING_TURNS, ProgressCallback, RecordedRequests
from statehouse.forgetting._failures import interruption
from statehouse.models.retention import ErasureStatus


@dataclass(frozen=True, slots=True)
class MemoryErasure:
    """What the erasure of a memory has done, or would do.

    Attributes:
        status: That of the memory. Its `cleared` and `waiting` cover the recorded requests too.
        requests: Those of the threads that read it.
        served_at: For a preview, the commit that it was read at.
    """

    status: ErasureStatus
    requests: RecordedRequests
    served_at: int = 0

    @property
    def warnings(self) -> list[str]:
        """Sentences about what may come back after the erasure."""
        may_be_recorded = self.requests.namespace_has_recorded and not self.status.dry_run
        return [RUNNING_TURNS] if may_be_recorded else []

    def to_dict(self) -> dict[str, Any]:
        """Return a JSON-compatible dict."""
        additions = {"recorded_requests": self.requests.to_dict(), "warnings": self.warnings}
        return self.status.to_dict() | additions


@for_both_clients
async def preview(
    client: AsyncStatehouse, memory: Address, progress: ProgressCallback
) -> MemoryErasure:
    """Report what `erase` would erase and leave."""
    client = client.with_options(stale=False)
    status, served_at, _ = await examine_erasure(client, memory.agent_id, memory.key)
    found = RecordedRequests()
    if await requests.has_recorded(client):
        found = await requests.find(client, progress, to_erase=[memory])
    return MemoryErasure(status, await _noting_unreadable_threads(client, found), served_at)


@for_both_clients
async def erase(
    client: AsyncStatehouse,
    /,
    memory: Address,
    progress: ProgressCallback,
    *,
    wait_s: float,
    shown_at: int = 0,
    **metadata: Any,
) -> MemoryErasure:
    """Erase a memory, then the recorded requests of its readers, and wait once for the disks.

    Args:
        client: The client.
        memory: An item of the LangGraph store.
        progress: Receives the current step.
        wait_s: How long to wait for all members to clear their disks.
        shown_at: The last commit before a preview that was confirmed, if any. Later versions stay.
        **metadata: Stored with each erasure, and never erased.

    Raises:
        StatehouseError: As for `client.erase`. If the memory was erased by then, the message says
            so. Repeating the call continues it.
    """

    def show(status: ErasureStatus) -> None:
        progress(f"Waiting for the disks of {', '.join(status.waiting)}")

    async def erase_memory(wait_s: float) -> ErasureStatus:
        if shown_at:
            return await erase_versions(client, memory, shown_at, metadata, wait_s=wait_s)
        return await client.erase(**arguments, timeout=wait_s, on_progress=show if wait_s else None)

    client = client.with_options(stale=False)
    arguments = memory.erase_scope() | metadata
    result = await _noting_unreadable_threads(client, RecordedRequests())
    if not await requests.has_recorded(client):
        return MemoryErasure(await erase_memory(wait_s), result)

    status = await erase_memory(wait_s=0)
    try:
        found = await requests.find(client, progress, erased=[memory])
        found = replace(found, is_incomplete=found.is_incomplete or result.is_incomplete)
        result = await requests.erase(client, found, metadata, progress)
        # A member that has cleared one erasure has cleared all earlier ones. This one covers what
        # precedes the first commit, which is nothing.
        last = await client.erase(**arguments, before=1, timeout=wait_s, on_progress=show)
    except StatehouseError as error:
        raise interruption(error, "erased", [memory.name]) from error
    return MemoryErasure(replace(status, cleared=last.cleared, waiting=last.waiting), result)


async def _noting_unreadable_threads(
    client: AsyncStatehouse, found: RecordedRequests
) -> RecordedRequests:
    """The node leaves out the readers that the caller may not read, without saying so."""
    access = await client.auth.check_access("read")
    return found if access.allowed else replace(found, is_incomplete=True)
