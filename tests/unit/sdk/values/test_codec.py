"""Values round-trip exactly, or are rejected with the path of the invalid part."""

import collections
import datetime
import enum
import math
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse._values import codec
from statehouse.errors import InvalidValueError, ProtocolError, TooLargeError
from statehouse.limits import INTEGER_DIGITS_MAX, JSON_DEPTH_MAX, VALUE_BYTES_MAX


def round_trip(value):
    return codec.encode(value).decoded()


def same(left, right):
    """Compare values and their types at every depth, distinguishing -0.0 from 0.0."""
    if type(left) is not type(right):
        return False
    if isinstance(left, dict):
        return list(left) == list(right) and all(same(left[key], right[key]) for key in left)
    if isinstance(left, list):
        return len(left) == len(right) and all(map(same, left, right))
    if isinstance(left, float):
        return math.copysign(1, left) == math.copysign(1, right) and left == right
    return left == right


TEXT = st.text(st.characters(codec="utf-8"))
LEAVES = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXT
)
JSON = st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner))


@given(JSON)
def test_json_round_trips_with_types_and_order(value):
    assert same(round_trip(value), value)


UNUSUAL_VALUES = (
    st.floats()
    | st.integers(-(2**70), 2**70)
    | st.tuples(LEAVES)
    | st.binary(max_size=2)
    | st.just({1})
    | st.dictionaries(st.none() | st.integers(0, 1), LEAVES, min_size=1, max_size=1)
)
ANY_VALUE = st.recursive(
    LEAVES | UNUSUAL_VALUES, lambda inner: st.lists(inner) | st.dictionaries(TEXT, inner)
)


@given(ANY_VALUE)
def test_fast_path_agrees_with_full_validation(value):
    if codec._is_plain(value, codec._PLAIN_LEVELS):
        codec._check(codec._Node(value))
        assert codec.encode(value).data == codec._ENCODER.encode(value).encode()


@given(st.binary())
def test_bytes_round_trip_and_differ_from_text(data):
    assert codec.encode(data) == codec.Encoded(data, False)
    assert round_trip(data) == data


@pytest.mark.parametrize("number", [2**53 + 1, -(2**63), 2**64, 10 ** (INTEGER_DIGITS_MAX - 1)])
def test_integers_are_exact_at_any_size_allowed(number):
    assert round_trip({"n": number}) == {"n": number}


@pytest.mark.parametrize("number", [5e-324, 1.7976931348623157e308, 0.1, 1.0, -0.0, 1e22])
def test_floats_stay_floats_and_exact(number):
    assert same(round_trip([number]), [number])


def test_other_buffers_are_bytes():
    assert round_trip(bytearray(b"x")) == b"x"
    assert round_trip(memoryview(b"x")) == b"x"


class Color(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


def test_subclasses_are_stored_as_their_base_type():
    value = collections.OrderedDict(a=Color.RED, b=Level.HIGH, c=(1, 2))
    assert same(round_trip(value), {"a": "red", "b": 3, "c": [1, 2]})


CYCLE: list = []
CYCLE.append({"again": CYCLE})


@pytest.mark.parametrize(
    ("value", "path", "message"),
    [
        (math.nan, "$", "nan is not JSON"),
        ({"a": [1, math.inf]}, "$.a[1]", "inf is not JSON"),
        ({"a": {1: 2}}, "$.a", "has the key 1"),
        ({None: 2}, "$", "has the key None"),
        ({"when": datetime.UTC}, "$.when", "datetime.timezone is not a supported type"),
        ([{1, 2}], "$[0]", "a set is not JSON"),
        ({"odd name": b"x"}, '$["odd name"]', "bytes can only be the entire value"),
        (CYCLE, "$[0].again", "contains itself"),
        (["fine", "\ud800"], "$[1]", "surrogate"),
        ({"k": {"\udfff": 1}}, "$.k", "surrogate"),
        ({"n": [10**INTEGER_DIGITS_MAX]}, "$.n[0]", "digits"),
        ([1j], "$[0]", "builtins.complex is not a supported type"),
    ],
    ids=[
        "nan",
        "infinity in a list",
        "integer key",
        "None as key",
        "time zone",
        "set",
        "bytes inside",
        "cycle",
        "surrogate",
        "surrogate in a key",
        "too many digits",
        "complex",
    ],
)
def test_invalid_value_is_rejected_with_its_path(value, path, message):
    with pytest.raises(InvalidValueError, match=message) as caught:
        codec.encode(value)
    assert caught.value.path == path
    assert str(caught.value).startswith(f"{path}: ")


def nested(depth):
    value = []
    for _ in range(depth - 1):
        value = [value]
    return value


def test_nesting_is_allowed_to_its_limit_and_not_beyond():
    assert round_trip(nested(JSON_DEPTH_MAX)) == nested(JSON_DEPTH_MAX)
    with pytest.raises(InvalidValueError, match="json_depth_max"):
        codec.encode(nested(JSON_DEPTH_MAX + 1))
    with pytest.raises(InvalidValueError, match="json_depth_max"):
        codec.encode(nested(50_000))


def test_deep_value_on_a_deep_stack_does_not_crash():
    def descend(levels):
        if levels:
            return descend(levels - 1)
        return codec.encode(nested(JSON_DEPTH_MAX))

    if sys.version_info >= (3, 12):  # The recursion limit no longer applies to C code.
        assert descend(sys.getrecursionlimit() - 200) == descend(0)
        return
    with pytest.raises(InvalidValueError, match="shallower"):
        descend(sys.getrecursionlimit() - 200)


def test_shared_object_is_not_a_cycle():
    shared = [1]
    assert round_trip({"a": shared, "b": [shared, shared]}) == {"a": [1], "b": [[1], [1]]}


@pytest.mark.parametrize(
    "value", [b"x" * (VALUE_BYTES_MAX + 2), "x" * VALUE_BYTES_MAX], ids=["bytes", "text"]
)
def test_a_value_too_large_names_the_limit(value):
    with pytest.raises(TooLargeError, match="value_bytes_max") as caught:
        codec.encode(value)
    assert (caught.value.maximum, caught.value.actual) == (VALUE_BYTES_MAX, VALUE_BYTES_MAX + 2)


def test_lower_interpreter_digit_limit_raises_an_sdk_error():
    digits = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(640)
    try:
        with pytest.raises(InvalidValueError, match="digits"):
            codec.encode([10**700])
    finally:
        sys.set_int_max_str_digits(digits)


@pytest.mark.parametrize("text", [b"{", b"NaN", b"\xff", b"", b"[" * 100_000])
def test_stored_text_that_is_not_json_is_a_protocol_error(text):
    with pytest.raises(ProtocolError):
        codec.decode(text, True)
