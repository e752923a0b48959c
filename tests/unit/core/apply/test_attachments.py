"""Attachments, attaches and touches. Expiry is covered by tests/oracle/test_time_model.py."""

import pytest
from msgspec import structs
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Kind
from statehouse_server.core.system_records import Fork, Removal

from tests.oracle.writing import add, attach, delete, entry_body, system_operation, touch, write
from tests.unit.core.apply.action_history import History

TTL_US = 5_000_000


@pytest.fixture
def history():
    history = History()
    history.commit(write("k", ttl_us=TTL_US), write("forever"))
    return history


def test_no_salt_can_be_mistaken_for_the_start_of_an_attachment():
    salts = codec.salts(b"s" * 32)
    marker = codec.record_content(next(salts), b"value", b"attachment")[0]
    assert marker not in {next(salts)[0] for _ in range(10_000)}


@pytest.mark.parametrize("value", [b"", b"\xff" * 40])
@pytest.mark.parametrize("attachment", [b"", b"\xff"])
def test_a_record_keeps_its_value_and_attachment_apart(history, value, attachment):
    history.commit(structs.replace(write("k", value, kind=Kind.BYTES), attachment=attachment))
    assert (history.value("k"), codec.attachment_of(history.value("k"))) == (value, attachment)


@pytest.mark.parametrize(
    "operations",
    [
        [attach("k", b"2", b"note")],
        [attach("k", b"1", b"note", kind=Kind.BYTES)],
        [attach("missing", b"1", b"note")],
        [write("k", b"2"), attach("k", b"2", b"note")],
    ],
)
def test_an_attach_never_changes_a_value(history, operations):
    assert history.commit(*operations).reason == Reason.CONFLICT


def test_a_retry_must_have_the_same_attachment(history):
    def retry(attachment):
        history.writer.sequence = 1
        return history.commit(attach("k", b"1", attachment))

    assert retry(b"note") == retry(b"note")
    assert retry(b"other").reason == Reason.OP_ID_REUSED


@pytest.mark.parametrize(
    "operations",
    [
        [touch("k"), write("other")],
        [write("other"), touch("k")],
        [touch("k", ttl_us=TTL_US)],
        [structs.replace(touch("k"), kind=Kind.JSON.value, value=b"1")],
        [touch("\x00lease/lock")],
        [attach("k", b"1", b"note", ttl_us=TTL_US)],
        [structs.replace(delete("k"), attachment=b"note")],
        [structs.replace(add("k", 1), attachment=b"note")],
    ],
)
def test_invalid_operations_are_rejected(history, operations):
    assert history.commit(*operations).reason == Reason.INVALID_ARGUMENT


def test_a_touch_adds_no_row(history):
    before = [history.store.count(table) for table in Table]
    touches = history.writer.submit(touch("k"), touch("forever"), touch("missing"))
    [[result]] = history.store.apply(entry_body(touches))

    assert (result.commit_ts, result.versions) == (1, (1, 0, 0))
    assert [history.store.count(table) for table in Table] == before


def test_a_touch_reaches_inherited_values_also_under_a_reused_name(history):
    history.commit(system_operation(Fork("a", 1), agent="b"))
    history.commit(system_operation(Removal(), agent="a"))
    history.commit(system_operation(Fork("b", 2), agent="a"))

    assert history.value("k") == b"1"
    assert history.commit(touch("k"), touch("k", agent="b")).versions == (1, 1)
