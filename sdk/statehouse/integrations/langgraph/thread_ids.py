"""Rejects thread ids that name another integration's agent: ids often come from user requests."""

from typing import Final

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse.integrations.langgraph.layout import GraphKeys

RESERVED_PREFIXES: Final = ("claude/", "google-adk/", "openai-agents/", "store/")


async def check_thread_id(client: AsyncStatehouse, thread: str) -> None:
    """Reject a reserved id, unless an earlier release already created a thread with it."""
    if not thread.startswith(RESERVED_PREFIXES):
        return
    if not (await client.get_state(thread, GraphKeys(thread, "").newest)).exists:
        raise InvalidRequestError(
            f"{thread!r} is not a valid thread id: names that begin with"
            f" {thread.partition('/')[0]}/ belong to another integration. Nothing was written;"
            " choose another id"
        )
