"""Creates the recorder's client when the caller did not pass a blocking one."""

from collections.abc import Sequence
from os import PathLike

from statehouse import AsyncStatehouse, Statehouse
from statehouse.integrations._base.bridge import new_blocking_client


def connect(target: AsyncStatehouse | str | PathLike[str] | Sequence[str] | None) -> Statehouse:
    """Create a blocking client. The recorder commits from a thread, even under asyncio."""
    if isinstance(target, AsyncStatehouse):
        return new_blocking_client(target)
    return Statehouse(target)
