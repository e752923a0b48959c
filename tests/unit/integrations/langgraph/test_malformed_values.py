"""A value that was cut short is told apart from one that a serializer has compressed."""

import gzip
import zlib

import msgspec
import pytest
from statehouse.integrations.langgraph._format.chunks import is_malformed

MESSAGES = ["Where is my order?"] * 20
ENCODED = {"msgpack": msgspec.msgpack.encode(MESSAGES), "json": msgspec.json.encode(MESSAGES)}


@pytest.mark.parametrize("kind", ENCODED)
def test_a_value_that_was_cut_short_is_malformed(kind):
    assert not is_malformed(kind, ENCODED[kind])
    assert is_malformed(kind, ENCODED[kind][:100])


@pytest.mark.parametrize("kind", ENCODED)
@pytest.mark.parametrize("compress", [zlib.compress, gzip.compress])
def test_a_compressed_value_that_keeps_its_kind_is_not(kind, compress):
    assert not is_malformed(kind, compress(ENCODED[kind]))
