"""Tests of record encoding, and of how invalid records are classified."""

from hypothesis import example, given
from hypothesis import strategies as st
from statehouse_cluster.disk.record import (
    HEADER_BYTES,
    SECTOR_BYTES,
    Fault,
    Record,
    encode_record,
    later_batch,
    read_record,
)

U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)
PAYLOADS = st.one_of(
    st.binary(max_size=100),
    st.builds(
        lambda start, size, end: start + bytes(size) + end,
        st.binary(max_size=30),
        st.integers(0, 3000),
        st.binary(max_size=30),
    ),
)


def record(payload: bytes, offset: int = 0, *, index: int = 9, batch: int = 9, seed: int = 5):
    return encode_record(payload, index, 3, batch=batch, offset=offset, seed=seed)


@given(PAYLOADS, U64, U64, U64, st.integers(0, 10_000), U32)
def test_round_trip(payload, index, term, batch, offset, seed):
    data = encode_record(payload, index, term, batch=batch, offset=offset, seed=seed)
    decoded = read_record(b"before" + data + b"after", 6, offset=offset - 6, seed=seed)
    assert isinstance(decoded, Record)
    assert (decoded.index, decoded.term, decoded.batch) == (index, term, batch)
    assert (b"before" + data)[decoded.payload_start : decoded.payload_stop] == payload
    assert decoded.stop == 6 + len(data)


@given(PAYLOADS, st.integers(0, 2000), st.integers(1, 600), U32)
def test_record_is_invalid_at_other_offset_or_in_other_segment(payload, offset, distance, seed):
    data = record(payload, offset, seed=seed)
    other = (seed + 1) % 2**32
    assert read_record(data, 0, offset=offset + distance, seed=seed) is Fault.CORRUPT
    assert read_record(data, 0, offset=offset, seed=other) is Fault.CORRUPT


@given(PAYLOADS, st.integers(0, 2000), st.data())
def test_bit_flip_is_classified_as_corrupt(payload, offset, data):
    encoded = bytearray(record(payload, offset))
    byte = data.draw(st.integers(0, len(encoded) - 1))
    encoded[byte] ^= 1 << data.draw(st.integers(0, 7))
    assert read_record(bytes(encoded), 0, offset=offset, seed=5) is Fault.CORRUPT


@given(PAYLOADS, st.integers(0, 2000), st.data())
def test_truncated_record_runs_past_end(payload, offset, data):
    encoded = record(payload, offset)
    size_bytes = data.draw(st.integers(0, len(encoded) - 1))
    assert read_record(encoded[:size_bytes], 0, offset=offset, seed=5) is Fault.PAST_END


@given(PAYLOADS, st.integers(0, 2000), st.data())
@example(bytes(2000), 500, None)
def test_unwritten_sectors_are_distinguished_from_written_zeros(payload, offset, data):
    encoded = record(payload, offset)
    first, last = offset // SECTOR_BYTES, (offset + len(encoded) - 1) // SECTOR_BYTES
    for sector in range(first, last + 1):
        start = max(sector * SECTOR_BYTES - offset, 0)
        stop = min((sector + 1) * SECTOR_BYTES - offset, len(encoded))
        torn = encoded[:start] + bytes(stop - start) + encoded[stop:]
        decoded = read_record(torn, 0, offset=offset, seed=5)
        if torn == encoded:
            assert isinstance(decoded, Record)
        else:
            assert decoded is Fault.UNWRITTEN


@given(st.binary(max_size=300), st.integers(0, 200), U32)
def test_garbage_is_classified_without_raising(garbage, start, seed):
    assert isinstance(read_record(garbage, start, offset=0, seed=seed), Fault)
    assert later_batch(garbage, 0, offset=0, seed=seed, index=0) is None


def test_all_zeros_are_classified_as_unwritten():
    assert read_record(bytes(HEADER_BYTES), 0, offset=0, seed=5) is Fault.UNWRITTEN
    assert read_record(bytes(5000), 100, offset=0, seed=5) is Fault.UNWRITTEN


def test_later_batch_is_found_after_garbage():
    garbage = b"\xb5Shj" * 20
    same = record(b"same batch", len(garbage), index=10, batch=9)
    later = record(b"later batch", len(garbage + same), index=11, batch=11)
    data = garbage + same + later
    assert later_batch(garbage + same, 0, offset=0, seed=5, index=9) is None
    decoded = later_batch(data, 0, offset=0, seed=5, index=9)
    assert decoded is not None
    assert decoded.index == 11
    assert later_batch(data, 0, offset=0, seed=6, index=9) is None
    assert later_batch(data[:-1], 0, offset=0, seed=5, index=9) is None
