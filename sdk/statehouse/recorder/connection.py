"""Creates the recorder's client when the caller did not pass one."""

from pathlib import Path

from statehouse import AsyncStatehouse, InvalidRequestError, Statehouse


def connect(url: str | Path | None) -> Statehouse:
    """Create a blocking client. The recorder commits from a thread, even under asyncio."""
    if isinstance(url, AsyncStatehouse):
        raise InvalidRequestError("client= takes a Statehouse or a URL, even in asyncio code")
    return Statehouse(url)
