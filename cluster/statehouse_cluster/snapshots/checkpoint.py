"""Reads a leader's checkpoint as one stream of bytes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_cluster.snapshots.messages import CHUNK_BYTES, Manifest, SnapshotFile

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from statehouse_cluster.disk.files import Files
    from statehouse_cluster.interfaces import Offer


class Checkpoint:
    """A copy of the state in a directory of its own; nobody changes it any more.

    The constructor reads the sizes of all files and may raise OSError. Any number of threads may
    call `read` at once.
    """

    def __init__(self, files: Files, directory: Path, offer: Offer) -> None:
        self._files = files
        self.directory = directory
        self.offer = offer
        self.manifest = Manifest(
            offer.snapshot_id,
            tuple(
                SnapshotFile(name, self._size(directory / name))
                for name in files.list_directory(directory)
            ),
        )
        self.total_bytes = self.manifest.total_bytes
        self.failure_count = 0
        """Errors of `read` since it last gave something; kept by who serves it."""
        self.furthest: dict[str, tuple[int, float]] = {}
        """The highest offset sent to each follower, and when; kept by who serves it."""

    def read(self, offset_bytes: int) -> Iterator[bytes]:
        """Everything from a byte of the stream on, in pieces that lie in one file each; OSError."""
        for file in self.manifest.files:
            if offset_bytes >= file.size_bytes:
                offset_bytes -= file.size_bytes
                continue
            handle = self._files.open(self.directory / file.name)
            try:
                while offset_bytes < file.size_bytes:
                    size_bytes = min(CHUNK_BYTES, file.size_bytes - offset_bytes)
                    data = self._files.read(handle, offset_bytes, size_bytes)
                    if len(data) < size_bytes:
                        raise OSError(f"{file.name} ends before byte {file.size_bytes}")
                    yield data
                    offset_bytes += size_bytes
            finally:
                self._files.close(handle)
            offset_bytes = 0

    def _size(self, path: Path) -> int:
        handle = self._files.open(path)
        try:
            return self._files.size(handle)
        finally:
            self._files.close(handle)
