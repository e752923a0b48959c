"""Tests of the validation of snapshot manifests and requests."""

import msgspec
import pytest
from statehouse_cluster.network.wire import FrameReader, WireError
from statehouse_cluster.snapshots.messages import (
    FILES_MAX,
    Manifest,
    Request,
    SnapshotFile,
    decode_manifest,
    decode_request,
    encode,
)

ID = "42-3-00000001"


def payload_of(message: Manifest | Request) -> bytes:
    (payload,) = FrameReader().feed(encode(message))
    return payload


def test_manifest_round_trip():
    manifest = Manifest(ID, (SnapshotFile("CURRENT", 5), SnapshotFile("000001.sst", 0)))
    assert decode_manifest(payload_of(manifest)) == manifest


@pytest.mark.parametrize(
    "name", ["", ".", "..", "../x", "/etc/x", "a/b", ".hidden", "a\0b", "a\nb", "x" * 201, "ä"]
)
def test_unsafe_file_name_is_rejected(name):
    with pytest.raises(WireError, match="invalid file name"):
        decode_manifest(payload_of(Manifest(ID, (SnapshotFile(name, 1),))))


@pytest.mark.parametrize("size_bytes", [-1, 2**60 + 1, 2**64 - 1])
def test_invalid_size_is_rejected(size_bytes):
    with pytest.raises(WireError, match=f"has {size_bytes} bytes"):
        decode_manifest(payload_of(Manifest(ID, (SnapshotFile("a", size_bytes),))))


def test_duplicate_file_name_is_rejected():
    with pytest.raises(WireError, match="duplicate file name"):
        decode_manifest(payload_of(Manifest(ID, (SnapshotFile("a", 1), SnapshotFile("a", 2)))))


def test_too_many_files_are_rejected():
    files = tuple(SnapshotFile(str(number), 0) for number in range(FILES_MAX + 1))
    with pytest.raises(WireError, match="has 65537 files"):
        decode_manifest(payload_of(Manifest(ID, files)))


@pytest.mark.parametrize("problem", ["a\nb", "\x1b[2J", "x" * 301])
def test_error_message_that_could_forge_log_lines_is_rejected(problem):
    with pytest.raises(WireError, match="printable line"):
        decode_request(payload_of(Request(0, problem)))


@pytest.mark.parametrize("offset_bytes", [-1, 2**64 - 1])
def test_invalid_offset_is_rejected(offset_bytes):
    with pytest.raises(WireError, match="invalid snapshot offset"):
        decode_request(payload_of(Request(offset_bytes)))


@pytest.mark.parametrize("payload", [b"", b"\xc1", msgspec.msgpack.encode([ID, 5]), b"\x91" * 9000])
def test_garbage_is_rejected(payload):
    for decode in (decode_manifest, decode_request):
        with pytest.raises(WireError, match="malformed"):
            decode(payload)
