"""A resumable download of a snapshot to the follower's disk.

`Download` consumes bytes and produces requests; it uses no sockets, threads or clocks. Data is
verified on arrival and synced before its connection is closed, so the next connection resumes at
that offset without rereading anything. Each complete file is also checked by the state machine,
because it may already have been corrupt on the leader's disk.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from statehouse_cluster.disk.files import Files
from statehouse_cluster.interfaces import Offer, SnapshotRejectedError
from statehouse_cluster.network.wire import FrameReader, WireError
from statehouse_cluster.snapshots.messages import (
    PROBLEM_LENGTH_MAX,
    Manifest,
    Request,
    decode_manifest,
    encode,
)

_MIB: Final = 1024 * 1024


class Download:
    """Downloads one snapshot into `directory`. Use one connection at a time, as follows:

        send(download.open())
        while not download.is_done:
            download.receive(data)      # on WireError, close this connection and open another
        download.close()                # always, also after an error

    A disk error or a file that fails `check_file` aborts the download permanently: its files are
    removed, and the next connection's request reports the error (`problem`) to the leader. The
    download never reduces the free disk space below `reserve_bytes`.
    """

    def __init__(
        self,
        files: Files,
        directory: Path,
        offer: Offer,
        check_file: Callable[[Path], None],
        reserve_bytes: int = 0,
    ) -> None:
        self.directory = directory
        self.offer = offer
        self.received_bytes = 0
        """The total across all files; durable once the connection is closed."""
        self.is_complete = False
        self.problem = ""
        self.is_reported = False
        """Whether the last connection's request reported `problem` to the leader."""
        self._files = files
        self._check_file = check_file
        self._reserve_bytes = reserve_bytes
        self._is_cancelled = False
        self._manifest: Manifest | None = None
        self._reader = FrameReader()
        self._has_manifest = False
        """Whether this connection's manifest has arrived."""
        self._file_index = 0
        """The index in the manifest of the file being written."""
        self._offset = 0
        self._handle: int | None = None

    @property
    def is_done(self) -> bool:
        """Whether nothing more is expected on this connection."""
        return self.is_complete or self._is_cancelled or bool(self.problem)

    def cancel(self) -> None:
        """Make the current connection finish soon. Thread-safe."""
        self._is_cancelled = True

    def open(self) -> bytes:
        """Start a connection, and return the request to send on it."""
        self._reader = FrameReader()
        self._has_manifest = False
        self.is_reported = bool(self.problem)
        return encode(Request(self.received_bytes, self.problem))

    def receive(self, data: bytes) -> None:
        """Store received data. Raises WireError if it violates the protocol."""
        for payload in self._reader.feed(data):
            if self.is_done:
                return
            try:
                self._handle_payload(payload)
            except OSError as error:
                self.abort(f"it cannot be stored: {error.strerror or error}")
            except SnapshotRejectedError as error:
                self.abort(str(error))

    def close(self) -> None:
        """Finish a connection, making the data received on it durable."""
        handle, self._handle = self._handle, None
        if handle is None:
            return
        try:
            try:
                if not self.is_done:
                    self._files.sync(handle)
            finally:
                self._files.close(handle)
        except OSError as error:
            self.abort(f"it cannot be stored: {error.strerror or error}")

    def _handle_payload(self, payload: bytes) -> None:
        if not self._has_manifest:
            self._start(decode_manifest(payload))
            self._has_manifest = True
        else:
            self._write(payload)
        if not self.problem:
            self._finish_files()

    def _start(self, manifest: Manifest) -> None:
        if manifest.snapshot_id != self.offer.snapshot_id or self._manifest not in (None, manifest):
            raise WireError("the leader sent a different snapshot than it offered")
        if self._manifest is not None:
            return
        for name in self._files.list_directory(self.directory.parent):
            # Left over from a download that was interrupted or never installed.
            self._files.remove_tree(self.directory.parent / name)
        self._files.make_directory(self.directory)
        self._manifest = manifest
        # Add an eighth as headroom: RocksDB compaction writes new files before it deletes old ones.
        self._require_space(manifest.total_bytes + manifest.total_bytes // 8)

    def _require_space(self, size_bytes: int) -> None:
        free_bytes = self._files.free_bytes(self.directory)
        needed_bytes = size_bytes + self._reserve_bytes
        if free_bytes < needed_bytes:
            needed_mib, free_mib = -(-needed_bytes // _MIB), free_bytes // _MIB
            self.abort(f"it needs {needed_mib} MiB of disk, {free_mib} MiB are free")

    def _write(self, payload: bytes) -> None:
        manifest = self._manifest
        if manifest is None or not payload:
            raise WireError("a snapshot chunk is empty or precedes the manifest")
        file = manifest.files[self._file_index]
        if self._offset + len(payload) > file.size_bytes:
            raise WireError(f"snapshot file {file.name} is longer than its manifest states")
        self._require_space(len(payload))
        if self.problem:
            return
        if self._handle is None:
            path = self.directory / file.name
            self._handle = self._files.open(path) if self._offset else self._files.create(path)
        self._files.write(self._handle, self._offset, payload)
        self._offset += len(payload)
        self.received_bytes += len(payload)

    def _finish_files(self) -> None:
        """Sync and check the current file if it is complete, and any empty files that follow it."""
        manifest = self._manifest
        if manifest is None:
            return
        while self._file_index < len(manifest.files):
            file = manifest.files[self._file_index]
            if self._offset < file.size_bytes:
                return
            if self._handle is None:
                self._handle = self._files.create(self.directory / file.name)
            handle, self._handle = self._handle, None
            try:
                self._files.sync(handle)
            finally:
                self._files.close(handle)
            self._check_file(self.directory / file.name)
            self._file_index, self._offset = self._file_index + 1, 0
        self._files.sync_directory(self.directory)
        self._files.sync_directory(self.directory.parent)
        self.is_complete = True

    def abort(self, reason: str) -> None:
        """Abort the download permanently and remove its files, so that the log has disk space."""
        self.is_complete = False
        self.problem = "".join(c if c.isprintable() else "?" for c in reason)[:PROBLEM_LENGTH_MAX]
        handle, self._handle = self._handle, None
        with contextlib.suppress(OSError):
            if handle is not None:
                self._files.close(handle)
            self._files.remove_tree(self.directory)
