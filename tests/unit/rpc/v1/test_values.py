import json
import math

import pytest
from google.protobuf import struct_pb2
from hypothesis import given, settings
from hypothesis import strategies as st
from statehouse_proto.v1 import statehouse_pb2 as v1
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Kind
from statehouse_server.rpc.v1.values import NESTING_MAX, json_of, struct_of


def struct(**fields):
    message = struct_pb2.Struct()
    message.update(fields)
    return message


def stored_struct(text, kind=Kind.JSON):
    return struct_of(kind, text.encode(), "k")


doubles = st.floats(allow_nan=False, allow_infinity=False)
json_values = st.recursive(
    st.none() | st.booleans() | doubles | st.text(st.characters(exclude_categories=["Cs"])),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(st.characters(exclude_categories=["Cs"])), inner, max_size=3)
    ),
    max_leaves=12,
)


@settings(deadline=None)
@given(st.dictionaries(st.text(st.characters(exclude_categories=["Cs"])), json_values, max_size=4))
def test_v1_values_round_trip(value):
    message = struct_pb2.Struct()
    message.update(value)
    assert struct_of(Kind.JSON, json_of(message), "k") == message


def test_integral_number_is_stored_as_an_integer():
    text = json_of(struct(one=1.0, minus=-3.0, half=0.5, zero=0.0))
    assert json.loads(text) == {"one": 1, "minus": -3, "half": 0.5, "zero": 0}
    assert isinstance(json.loads(text)["one"], int)
    assert b"1.0" not in text


def test_double_of_at_least_2_pow_53_stays_a_float():
    value = json.loads(json_of(struct(below=2.0**53 - 1, at=2.0**53)))
    assert value["below"] == 2**53 - 1
    assert isinstance(value["below"], int)
    assert isinstance(value["at"], float)


def test_minus_zero_keeps_its_sign():
    message = stored_struct(json_of(struct(x=-0.0)).decode())
    assert math.copysign(1, message.fields["x"].number_value) == -1


def test_arrays_of_objects_round_trip():
    value = {"steps": [{"n": 1, "sub": [{"deep": [1, [2, {"x": None}]]}]}, [], {}]}
    assert json.loads(json_of(struct(**value))) == value


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_non_finite_number_is_rejected_with_its_path(number):
    with pytest.raises(RequestError, match=r"value\.a\[1\]\.b") as error:
        json_of(struct(a=[0, {"b": number}]))
    assert error.value.reason is Reason.INVALID_ARGUMENT


def test_a_missing_value_is_an_empty_object():
    assert json_of(v1.WriteRequest().value) == b"{}"


@pytest.mark.parametrize(
    "text",
    ["[1]", "1", '"text"', "null", "true", '{"a":9007199254740993}', '{"a":' + "9" * 400 + "}"],
)
def test_value_a_struct_cannot_represent_is_rejected_with_its_key(text):
    with pytest.raises(RequestError, match=r'key "k".*v2'):
        stored_struct(text)


def test_raw_bytes_are_rejected_with_their_key():
    with pytest.raises(RequestError, match="raw bytes"):
        stored_struct("x", Kind.BYTES)


def test_big_integer_that_fits_a_double_exactly_is_returned():
    assert stored_struct('{"a":9007199254740994}').fields["a"].number_value == 2**53 + 2


def nested(levels, opening, closing):
    return '{"v":' + opening * (levels - 1) + "1" + closing * (levels - 1) + "}"


@pytest.mark.parametrize(("opening", "closing"), [('{"v":', "}"), ("[", "]")])
def test_every_accepted_nesting_depth_can_be_parsed_by_a_client(opening, closing):
    value = stored_struct(nested(NESTING_MAX, opening, closing))
    event = v1.ReplayEvent(operations=[v1.Operation(key="k", value=value)])
    assert v1.ReplayEvent.FromString(event.SerializeToString()) == event
    with pytest.raises(RequestError, match="nested"):
        stored_struct(nested(NESTING_MAX + 1, opening, closing))
