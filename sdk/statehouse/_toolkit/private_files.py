"""Writes a file that holds users' data."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from statehouse_platform.files import allow_rename, sync, sync_directory


@contextmanager
def replacing(target: Path) -> Iterator[IO[str]]:
    """Yield a file that only its owner can read, and that replaces `target` on success."""
    if target.exists() and not target.is_file():
        # A device or a pipe, which a rename would replace with a regular file.
        with target.open("w", encoding="utf-8") as stream:
            yield stream
        return
    target = target.resolve()
    # In the target's directory, because a rename cannot cross file systems.
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", dir=target.parent, prefix=f".{target.name}.", delete=False
    ) as temporary:
        try:
            yield temporary
            temporary.flush()
            sync(temporary.fileno())
            allow_rename(temporary)
            Path(temporary.name).replace(target)
        except BaseException:
            allow_rename(temporary)
            Path(temporary.name).unlink(missing_ok=True)
            raise
    sync_directory(target.parent)
