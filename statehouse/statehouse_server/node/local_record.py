"""Keeps a small JSON file of one node, whose loss costs only work or a warning."""

from pathlib import Path
from threading import Lock
from typing import Generic, TypeVar

import msgspec
from statehouse_cluster.disk.files import Files, read_file, write_durably

from statehouse_server.logs import Log

_log = Log("node")

Content = TypeVar("Content")


class LocalRecord(Generic[Content]):
    """A file that a node can do without, so that a full disk or damage stops nothing."""

    def __init__(self, files: Files, path: Path, content_type: type[Content]) -> None:
        self._files = files
        self._path = path
        self._lock = Lock()
        self.content: Content | None = None
        """What was last read or given to `store`. None if the file is missing or unreadable."""
        try:
            self.content = msgspec.json.decode(read_file(files, path), type=content_type)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as error:
            _log.warning("Ignoring a file that cannot be read", file=path, error=error)

    def store(self, content: Content) -> None:
        """Replace the content, unless it is the same. Blocks."""
        with self._lock:
            if content == self.content:
                return
            self.content = content
            try:
                write_durably(self._files, self._path, msgspec.json.encode(content))
            except OSError as error:
                _log.warning("A file cannot be updated", file=self._path, error=error)
