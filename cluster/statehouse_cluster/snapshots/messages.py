"""Encodes and validates the messages of a snapshot transfer.

The follower sends one `Request` per connection. The leader replies with the `Manifest`, followed by
the contents of its files in order, starting at the requested offset. Everything is sent in the
checksummed frames of network/wire.py, so data corrupted in transit never reaches a file.
"""

import re
from typing import Final, TypeVar

import msgspec

from statehouse_cluster.network.wire import WireError, frame

CHUNK_BYTES: Final = 1024 * 1024
"""Maximum number of file bytes in one frame."""

FILES_MAX: Final = 65_536
"""Maximum number of files in a snapshot: 4 TiB with RocksDB's 64 MiB files."""

REQUEST_BYTES_MAX: Final = 4096
PROBLEM_LENGTH_MAX: Final = 300
_FILE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,199}", re.ASCII)
_SIZE_BYTES_MAX: Final = 2**60


class SnapshotFile(msgspec.Struct, frozen=True, array_like=True):
    """One file of a snapshot."""

    name: str
    size_bytes: int


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """The files of a snapshot, in the order in which they are sent."""

    snapshot_id: str
    files: tuple[SnapshotFile, ...]

    @property
    def total_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files)


class Request(msgspec.Struct, frozen=True, array_like=True):
    """Requests the snapshot from an offset on, or reports why the follower cannot store it."""

    offset_bytes: int
    problem: str = ""
    """A printable error message. If it is set, the leader sends nothing."""


_T = TypeVar("_T", Manifest, Request)


def encode(message: Manifest | Request) -> bytes:
    """Encode a message as a frame. Raises WireError if it is too large."""
    return frame(msgspec.msgpack.encode(message))


def decode_manifest(payload: bytes) -> Manifest:
    """Decode a manifest. Raises WireError for unsafe or duplicate file names and invalid sizes."""
    manifest = _decode(payload, Manifest)
    if len(manifest.files) > FILES_MAX:
        raise WireError(f"a snapshot has {len(manifest.files)} files; the limit is {FILES_MAX}")
    for file in manifest.files:
        if not _FILE_NAME.fullmatch(file.name):
            raise WireError(f"invalid file name in a snapshot: {file.name[:50]!r}")
        if not 0 <= file.size_bytes <= _SIZE_BYTES_MAX:
            raise WireError(f"{file.name} in a snapshot has {file.size_bytes} bytes")
    if len({file.name for file in manifest.files}) != len(manifest.files):
        raise WireError("duplicate file name in a snapshot")
    return manifest


def decode_request(payload: bytes) -> Request:
    """Decode a request. Raises WireError for an invalid offset or error message."""
    request = _decode(payload, Request)
    if not 0 <= request.offset_bytes <= _SIZE_BYTES_MAX:
        raise WireError(f"invalid snapshot offset {request.offset_bytes}")
    if len(request.problem) > PROBLEM_LENGTH_MAX or not request.problem.isprintable():
        raise WireError("a follower's error message is not a short, printable line")
    return request


def _decode(payload: bytes, kind: type[_T]) -> _T:
    try:
        return msgspec.msgpack.decode(payload, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"malformed snapshot {kind.__name__}: {error}") from error
