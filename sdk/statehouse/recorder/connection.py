"""Creates the recorder's client when the caller did not pass a blocking one."""

from pathlib import Path
from typing import TypeAlias

from statehouse import AsyncStatehouse, Statehouse
from statehouse.integrations._base.bridge import new_blocking_client

ClientOrUrl: TypeAlias = Statehouse | AsyncStatehouse | str | Path | None


def connect(target: AsyncStatehouse | str | Path | None) -> Statehouse:
    """Create a blocking client. The recorder commits from a thread, even under asyncio."""
    if isinstance(target, AsyncStatehouse):
        return new_blocking_client(target)
    return Statehouse(target)
