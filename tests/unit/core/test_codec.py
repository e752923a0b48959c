"""Encodings round-trip; malformed input raises CodecError and nothing else."""

import contextlib
from hashlib import sha256
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import astuple
from statehouse_server.core import codec
from statehouse_server.core.codec import (
    GENESIS,
    CodecError,
    EntryBody,
    Head,
    Session,
    State,
    StoredResults,
    event_hash,
    fingerprint,
    value_digest,
)
from statehouse_server.core.model import (
    Committed,
    Conflict,
    EventBody,
    EventOperationRow,
    Kind,
    Metadata,
    Operation,
    Precondition,
    Rejected,
    Submission,
    Transaction,
)

texts = st.text(max_size=5)
numbers = st.integers(0, 2**63 - 1)
byte_strings = st.binary(max_size=20)
operations = st.builds(Operation, texts, texts, texts, st.integers(0, 2), byte_strings)
preconditions = st.builds(Precondition, texts, texts, texts, st.integers(0, 2), numbers)
metadata = st.builds(
    Metadata,
    texts,
    texts,
    texts,
    texts,
    st.lists(numbers, max_size=3).map(tuple),
    st.lists(st.tuples(texts, texts), max_size=3).map(tuple),
)
transactions = st.builds(
    Transaction,
    byte_strings,
    numbers,
    texts,
    st.lists(operations, max_size=3).map(tuple),
    st.lists(preconditions, max_size=3).map(tuple),
    metadata,
)
committed = st.builds(Committed, numbers, numbers, st.lists(numbers, max_size=3).map(tuple))
conflicts = st.builds(Conflict, preconditions, numbers, numbers, st.booleans())
rejections = st.builds(Rejected, numbers, texts, st.lists(conflicts, max_size=2).map(tuple))

SEED = b"s" * 32

DECODERS = [
    codec.decode_transaction,
    codec.decode_submission,
    codec.decode_entry_body,
    codec.decode_event,
    codec.decode_latest,
    codec.decode_record_header,
    codec.decode_results,
    codec.decode_expiry_age,
    codec.decode_expiry_clients,
    codec.decode_session,
    codec.decode_state,
]


@given(transactions)
def test_transaction_round_trips(original):
    assert codec.decode_transaction(codec.encode_transaction(original)) == original


@given(numbers, numbers, byte_strings)
def test_submission_round_trips(born_at, acknowledged, raw):
    submission = Submission(born_at, acknowledged, raw)
    assert codec.decode_submission(codec.encode_submission(submission)) == submission


@given(numbers, st.lists(byte_strings))
def test_log_entry_round_trips(committed_at_us, submissions):
    body = EntryBody(committed_at_us, tuple(submissions), 1, SEED)
    assert codec.decode_entry_body(codec.encode_entry_body(body)) == body


@pytest.mark.parametrize("body", [EntryBody(5, (), 0, SEED), EntryBody(5, (), 1, b"")])
def test_log_entry_below_the_first_level_or_without_seed_is_rejected(body):
    with pytest.raises(CodecError, match="malformed log entry"):
        codec.decode_entry_body(codec.encode_entry_body(body))


@given(
    st.dictionaries(numbers, st.integers(1, 2**63 - 1)),
    st.dictionaries(numbers, st.tuples(byte_strings, rejections)),
)
def test_stored_results_round_trip(committed, rejected):
    stored_results = StoredResults(committed, rejected)
    assert codec.decode_results(codec.encode_results(stored_results)) == stored_results


def test_a_stored_result_is_found_among_others():
    rejection = Rejected(1, "no")
    stored_results = StoredResults({3: 7}, {5: (codec.fingerprint(b"asked"), rejection)})
    assert stored_results.get(3) == 7
    assert stored_results.get(4) is None
    assert stored_results.get(5) == (fingerprint(b"asked"), rejection)


@given(numbers, numbers, st.dictionaries(byte_strings, numbers))
def test_result_expiry_round_trips(committed_at_us, commit_ts, clients):
    row = codec.encode_result_expiry((committed_at_us, commit_ts), clients)
    assert codec.decode_expiry_age(row) == (committed_at_us, commit_ts)
    assert codec.decode_expiry_clients(row) == clients


def test_other_rows_round_trip():
    session = Session(1, 2, 3, 4)
    state = State(7, 2, Head(1, 2, b"h" * 32, 3, 4))
    body = EventBody(
        *(1, 2, "t", b"c", 3, Metadata("me"), (Precondition("n", "a", "k", 1, 0),)),
        (EventOperationRow("n", "a", "k", 1, 2, b"d" * 32),),
    )
    assert codec.decode_session(codec.encode_session(session)) == session
    assert codec.decode_state(codec.encode_state(state)) == state
    row = b"h" * 32 + codec.encode_event_fields(astuple(body))
    assert codec.decode_event(row) == body
    assert codec.decode_latest(codec.encode_latest(1, 2, 0, 3)) == (1, 2, 0, 3)


@pytest.mark.parametrize("decode", DECODERS)
@given(data=st.one_of(st.binary(max_size=60), st.just(b"\x91" * 5000)))
def test_garbage_is_a_codec_error(decode, data):
    with contextlib.suppress(CodecError):
        decode(data)


@given(transactions, st.data())
def test_corrupt_transaction_is_rejected_or_decodes_differently(original, data):
    encoded = bytearray(codec.encode_transaction(original))
    index = data.draw(st.integers(0, len(encoded) - 1))
    encoded[index] ^= 1 << data.draw(st.integers(0, 7))
    try:
        decoded = codec.decode_transaction(bytes(encoded))
    except CodecError:
        return
    assert decoded != original


def test_unknown_format_is_rejected_with_a_clear_error():
    payload = codec.encode_entry_body(EntryBody(1, (), 1, SEED))
    with pytest.raises(CodecError, match="unknown format 03"):
        codec.decode_entry_body(b"\x03" + payload[1:])
    with pytest.raises(CodecError, match="run a newer release"):
        codec.decode_entry_body(
            codec.encode_entry_body(EntryBody(1, (), codec.FEATURE_LEVEL + 1, SEED))
        )
    with pytest.raises(CodecError, match="unknown format none"):
        codec.decode_entry_body(b"")
    with pytest.raises(CodecError, match="unknown format"):
        codec.decode_event(b"h" * 32 + b"\x09")


# -- The chain covers the order and every byte of every event


def test_an_event_hash_covers_the_event_before_it():
    first = event_hash(GENESIS, b"\x02one")
    assert first == sha256(bytes(32) + sha256(b"\x02one").digest()).digest()
    assert event_hash(first, b"\x02two") == sha256(first + sha256(b"\x02two").digest()).digest()
    assert event_hash(first, b"\x02two") != event_hash(GENESIS, b"\x02two")


def test_value_digest_is_sha_256():
    assert value_digest(b"v") == sha256(b"v").digest()


def test_headers_for_all_kinds_match_individual_encoding():
    headers = [codec.encode_record_header(kind, 5) for kind in Kind]
    assert list(codec.encode_record_headers(5)) == headers


def test_record_consists_of_header_salt_and_value():
    salt = b"s" * 16
    row = codec.encode_record_header(1, 5) + salt + b"value"
    assert codec.decode_record_header(row) == (1, 5)
    assert codec.record_salt(row) == salt
    assert codec.record_value(row) == b"value"


def test_salts_are_distinct_and_depend_on_the_seed():
    first = list(islice(codec.salts(SEED), 9))
    assert len(set(first)) == 9
    assert {len(salt) for salt in first} == {16}
    assert first == list(islice(codec.salts(SEED), 9))
    assert not set(first) & set(islice(codec.salts(b"t" * 32), 9))


def test_a_fingerprint_is_short_and_distinguishes_contents():
    assert len(fingerprint(b"one")) == 16
    assert fingerprint(b"one") != fingerprint(b"two")
