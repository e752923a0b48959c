"""Reads a leader's checkpoint as a single byte stream."""

from collections.abc import Iterator
from pathlib import Path

from statehouse_cluster.disk.files import Files
from statehouse_cluster.interfaces import Offer
from statehouse_cluster.snapshots.messages import CHUNK_BYTES, Manifest, SnapshotFile


class Checkpoint:
    """An immutable copy of the state in its own directory.

    The constructor reads the size of every file and may raise OSError. `read` is thread-safe.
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
        """The number of consecutive failed reads. Maintained by `SnapshotTransfer`."""
        self.max_offsets: dict[str, tuple[int, float]] = {}
        """The highest offset sent to each follower, and when. Maintained by `SnapshotTransfer`."""

    def read(self, offset_bytes: int) -> Iterator[bytes]:
        """Yield the stream from an offset on, in chunks that never span files. Raises OSError."""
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
