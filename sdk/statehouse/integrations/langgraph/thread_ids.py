"""Keeps threads out of the agents of other integrations: thread ids often come from requests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from statehouse import InvalidRequestError
from statehouse.integrations.langgraph.records import Place

if TYPE_CHECKING:
    from statehouse.integrations.clients import Plan

RESERVED_PREFIXES: Final = ("claude/", "google-adk/", "langchain/", "openai-agents/", "store/")


def check_thread_id(client: Any, thread: str) -> Plan[None]:
    """Rejects a reserved id, unless an earlier release already created a thread with it."""
    if not thread.startswith(RESERVED_PREFIXES):
        return
    if not (yield client.get_state(thread, Place(thread, "").newest)).exists:
        raise InvalidRequestError(
            f"{thread!r} is not a valid thread id: names that begin with"
            f" {thread.partition('/')[0]}/ belong to another integration. Nothing was written;"
            " choose another id"
        )
