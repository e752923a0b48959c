"""Rejects thread ids that name another integration's agent: ids often come from user requests."""

from typing import Final

from statehouse import InvalidRequestError

RESERVED_PREFIXES: Final = ("chat/", "claude/", "google-adk/", "openai-agents/", "store/")


def check_thread_id(thread: str) -> None:
    """Raise InvalidRequestError for a reserved id."""
    if thread.startswith(RESERVED_PREFIXES):
        raise InvalidRequestError(
            f"{thread!r} is not a valid thread id: names that begin with"
            f" {thread.partition('/')[0]}/ belong to another integration. Nothing was written;"
            " choose another id"
        )
