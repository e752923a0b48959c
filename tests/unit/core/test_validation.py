"""Invalid input is rejected with an error that names the field and any exceeded limit."""

import time

import pytest
from msgspec import structs
from statehouse_server.core import limits, validation
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Kind, Metadata, Operation, Precondition, Submission
from statehouse_server.core.system_records import Cursor, Fork, Label

from tests.oracle.writing import system_operation, transaction, version_is, write


def rejection(check, *arguments):
    with pytest.raises(RequestError) as caught:
        check(*arguments)
    return caught.value


@pytest.mark.parametrize("name", ["a", "é", "\U0001f600", " ", "a" * 1024, "é" * 512, "a:b/c"])
def test_valid_name_passes(name):
    validation.check_names(name, name, name)
    validation.check_namespace(name)
    validation.check_scope(name, name, name)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("", "empty"),
        ("a\x00b", "control character '\\\\x00'"),
        ("a\nb", "control character"),
        ("\x1f", "control character"),
        ("\x7f", "control character"),
        ("\ud800", "lone surrogate"),
        ("é\udfff", "lone surrogate"),
    ],
)
def test_invalid_name_is_rejected_with_its_field(name, expected):
    for names, field in (
        ((name, "a", "k"), "namespace"),
        (("n", name, "k"), "agent_id"),
        (("n", "a", name), "key"),
    ):
        error = rejection(validation.check_names, *names)
        assert error.reason is Reason.INVALID_ARGUMENT
        assert error.message.startswith(field)
        assert expected.replace("\\\\", "\\") in error.message


@pytest.mark.parametrize("name", ["a" * 1025, "é" * 513, "\U0001f600" * 257])
def test_a_long_name_names_the_limit(name):
    error = rejection(validation.check_names, "n", "a", name)
    assert error.reason is Reason.TOO_LARGE
    assert (error.limit.name, error.limit.maximum) == ("name_bytes_max", 1024)
    assert error.limit.actual == len(name.encode())


@pytest.mark.parametrize(
    ("names", "field"),
    [
        (("n\na", "k", ""), "namespace"),
        (("n\na\nk", "", ""), "namespace"),
        (("n", "a\nk", ""), "agent_id"),
        (("", "n\na", "k"), "namespace"),
        (("n", "a", "k\n"), "key"),
    ],
)
def test_each_name_of_a_key_is_checked_separately(names, field):
    error = rejection(validation.check_names, *names)
    assert error.message.startswith(field)


def test_only_a_prefix_may_be_empty():
    validation.check_scope("n", "a", "")
    assert rejection(validation.check_scope, "n", "", "").message.startswith("agent_id is empty")
    assert rejection(validation.check_scope, "n", "a", "\n").message.startswith("prefix")


@pytest.mark.parametrize(
    "text",
    ["null", "1", "-0", str(2**53 + 1), str(10**300), "1.5e300", '"\\u0000"', "[]", '{"a":[{}]}'],
)
def test_json_passes(text):
    validation.check_value(Kind.JSON, text.encode())


@pytest.mark.parametrize(
    "value",
    [
        *(b"", b"nul", b"NaN", b"Infinity", b"[1,]", b"{1:2}", b"1 2", b"'a'", b"01", b"1e999"),
        *(b"\xff", b'"\xed\xa0\x80"', b'"\\ud800"', b'"a\x01b"', b"\xef\xbb\xbf1", b'{"a":1'),
    ],
)
def test_invalid_json_is_rejected(value):
    error = rejection(validation.check_value, Kind.JSON, value, "operations[3].value")
    assert error.reason is Reason.INVALID_ARGUMENT
    assert error.message.startswith("operations[3].value is not JSON")


def test_json_may_nest_as_deep_as_the_limit():
    depth = limits.JSON_DEPTH_MAX
    validation.check_value(Kind.JSON, b"[" * depth + b"]" * depth)
    validation.check_value(Kind.JSON, b"[" + b"[]," * 2000 + b"[]]")
    validation.check_value(Kind.JSON, b'"' + b"[" * 5000 + b'"')


@pytest.mark.extended
@pytest.mark.parametrize("depth", [limits.JSON_DEPTH_MAX + 1, 5000, 500_000])
def test_json_that_nests_deeper_names_the_limit(depth):
    error = rejection(validation.check_value, Kind.JSON, b"[" * depth + b"]" * depth)
    assert error.limit.name == "json_depth_max"
    assert error.limit.actual == depth


@pytest.mark.parametrize(
    "value",
    [b"[" * 600 + b'"' + b'\\"' * 500_000, b"[" * 600 + b'"' * 500_000, b"[" * 600 + b'"\\' * 9999],
)
def test_hostile_text_is_checked_in_linear_time(value):
    started_s = time.monotonic()
    rejection(validation.check_value, Kind.JSON, value)
    assert time.monotonic() - started_s < 20


def test_values_have_a_kind_and_a_size():
    validation.check_value(Kind.BYTES, b"\xff" * limits.PART_BYTES_MAX)
    error = rejection(validation.check_value, Kind.BYTES, b"x" * (limits.PART_BYTES_MAX + 1))
    assert error.limit.name == "part_bytes_max"
    assert "kind 9" in rejection(validation.check_value, 9, b"").message
    assert "deletes" in rejection(validation.check_value, Kind.TOMBSTONE, b"x").message


def test_valid_transaction_passes():
    metadata = Metadata("me", "why", "run", "call", (1, 2), (("a", "1"), ("b", "2")))
    valid = transaction(
        write("k"), sequence=1, preconditions=[version_is("k", 0)], metadata=metadata
    )
    validation.check_transaction(valid)
    validation.check_transaction(transaction(sequence=2**63 - 1))


SYSTEM_RECORDS = [
    system_operation(Label("l", 1)),
    system_operation(Label("l", 0)),
    system_operation(Fork("parent", 1)),
    system_operation(Cursor("c", 0, "a", "p")),
    system_operation(Cursor("c", 0, deleted=True)),
]


@pytest.mark.parametrize("operation", SYSTEM_RECORDS, ids=repr)
def test_only_declared_operations_may_set_system_records(operation):
    preconditions = [
        version_is(operation.key, 0, namespace=operation.namespace, agent=operation.agent_id),
        version_is("k", 0),
    ]
    txn = transaction(operation, sequence=1, preconditions=preconditions)
    validation.check_transaction(txn, frozenset({0}))
    assert validation.shape_error(Submission(0, 0, b""), txn, has_system=True) is None


@pytest.mark.parametrize("operation", SYSTEM_RECORDS, ids=repr)
def test_client_key_that_looks_like_a_system_record_is_rejected(operation):
    txn = transaction(write("k"), operation, sequence=1)
    assert "control character" in rejection(validation.check_transaction, txn).message
    assert "control character" in rejection(validation.check_operation, operation).message
    precondition = version_is(
        operation.key, 0, namespace=operation.namespace, agent=operation.agent_id
    )
    label_only = transaction(
        system_operation(Label("other", 1)), sequence=1, preconditions=[precondition]
    )
    error = rejection(validation.check_transaction, label_only, frozenset({0}))
    assert error.message.startswith("preconditions[0].")


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (system_operation(Label("", 1)), "operations[0].system_change.label.name is empty"),
        (
            system_operation(Label("a\nb", 1)),
            "operations[0].system_change.label.name contains the control",
        ),
        (system_operation(Label("l", 1), agent="a\nb"), "operations[0].agent_id"),
        (system_operation(Label("l", 1), namespace=""), "operations[0].namespace is empty"),
        (system_operation(Fork("", 1)), "operations[0].system_change.fork.parent_id is empty"),
        (system_operation(Fork("\x01", 1)), "operations[0].system_change.fork.parent_id contains"),
        (system_operation(Cursor("", 1)), "operations[0].system_change.cursor.name is empty"),
        (system_operation(Cursor("c", 1, "\x01")), "operations[0].system_change.cursor.agent_id"),
        (
            system_operation(Cursor("c", 1, "a", "\x01")),
            "operations[0].system_change.cursor.prefix",
        ),
        (
            Operation("n", "a", "\x00odd", 1, b"1"),
            "operations[0].system_change: key '\\x00odd' is not a valid system record",
        ),
        (Operation("n", "a", "k", 1, b"1"), "operations[0].system_change: key 'k' is not a valid"),
    ],
    ids=repr,
)
def test_invalid_system_record_is_rejected_with_its_field(record, expected):
    error = rejection(validation.check_transaction, transaction(record, sequence=1), frozenset({0}))
    assert error.reason is Reason.INVALID_ARGUMENT
    assert error.message.startswith(expected)


def test_system_record_name_may_have_the_maximum_length():
    longest = "x" * limits.NAME_BYTES_MAX
    for record in (Label(longest, 1), Fork(longest, 1), Cursor(longest, 1, longest, longest)):
        txn = transaction(system_operation(record, agent=longest), sequence=1)
        validation.check_transaction(txn, frozenset({0}))
    longer = transaction(system_operation(Label(longest + "x", 1)), sequence=1)
    error = rejection(validation.check_transaction, longer, frozenset({0}))
    assert error.limit.name == "name_bytes_max"


def test_fork_must_be_the_only_operation():
    txn = transaction(system_operation(Fork("a", 1), agent="f"), write("k"), sequence=1)
    error = rejection(validation.check_transaction, txn, frozenset({0}))
    assert "commit it alone" in error.message


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ({"sequence": 0}, "op_id.sequence is 0"),
        ({"sequence": 2**63}, "op_id.sequence"),
        ({"txn_id": "a\nb"}, "txn_id"),
        ({"preconditions": [Precondition("n", "a", "k", 7, 0)]}, "preconditions[0].expectation 7"),
        ({"preconditions": [version_is("k", 2**63)]}, "preconditions[0].number"),
        ({"preconditions": [version_is("", 0)]}, "preconditions[0].key is empty"),
        ({"metadata": Metadata(caused_by=(0,))}, "metadata.caused_by[0]"),
        ({"metadata": Metadata(extra=(("b", ""), ("a", "")))}, "metadata.extra"),
        ({"metadata": Metadata(extra=(("a", ""), ("a", "")))}, "metadata.extra"),
        ({"metadata": Metadata(actor="\ud800")}, "lone surrogate"),
    ],
)
def test_invalid_transaction_is_rejected_with_its_field(overrides, expected):
    error = rejection(validation.check_transaction, transaction(**{"sequence": 1, **overrides}))
    assert error.reason is Reason.INVALID_ARGUMENT
    assert expected in error.message


def test_error_names_the_index_of_the_invalid_operation():
    bad = transaction(write("k"), write("k", b"nul"), sequence=1)
    assert rejection(validation.check_transaction, bad).message.startswith("operations[1].value")


def test_a_client_id_has_sixteen_bytes():
    bad = structs.replace(transaction(sequence=1), client_id=b"short")
    assert "5 bytes" in rejection(validation.check_transaction, bad).message


@pytest.mark.parametrize(
    ("oversized", "limit"),
    [
        (
            transaction(sequence=1, metadata=Metadata(reason="x" * 16385)),
            "metadata_bytes_max",
        ),
        (
            transaction(sequence=1, metadata=Metadata(caused_by=(1,) * 65)),
            "metadata_causes_max",
        ),
        (
            transaction(
                *[write(f"k{n}", b"x" * 2**20, kind=Kind.BYTES) for n in range(3)], sequence=1
            ),
            "transaction_bytes_max",
        ),
    ],
)
def test_oversized_input_names_the_limit(oversized, limit):
    error = rejection(validation.check_transaction, oversized)
    assert error.reason is Reason.TOO_LARGE
    assert error.limit.name == limit
    assert error.limit.actual > error.limit.maximum


def test_validated_transaction_passes_the_engines_shape_check():
    valid = transaction(write("k"), sequence=2, preconditions=[version_is("k", 0)])
    assert validation.shape_error(Submission(0, 1, b""), valid, has_system=False) is None
    assert "acknowledged_through 2" in validation.shape_error(
        Submission(0, 2, b""), valid, has_system=False
    )
    invalid = transaction(Operation("n", "a", "k", 4, b""), sequence=1)
    assert "unknown kind 4" in validation.shape_error(
        Submission(0, 0, b""), invalid, has_system=False
    )
