"""Attachments and touches through the public client, on a real node."""

import pytest
from statehouse.cli.main import run
from statehouse.errors import InvalidValueError
from statehouse.limits import ATTACHMENT_BYTES_MAX
from statehouse.models import Attached

from statehouse import Get, TooLargeError, check_events


@pytest.fixture
def client(statehouse_server, agent_id):
    with statehouse_server.client(namespace=agent_id) as client:
        yield client


@pytest.fixture
def statehousectl(client, statehouse_server):
    def call(*arguments):
        return run(
            [
                "--url",
                statehouse_server.url,
                "--namespace",
                client.namespace,
                *map(str, arguments),
            ]
        )

    return call


@pytest.mark.parametrize("value", [{"text": "dog"}, b"", None])
def test_reads_return_the_attachment_unless_they_ask_for_a_preview(client, value):
    with client.begin_transaction() as tx:
        tx.put("a", "k", Attached(value, b"note"))
        assert tx.get_state("a", "k").attachment == b"note"
    records = [
        client.get_state("a", "k", verified=True),
        *client.scan_prefix("a", ""),
        *client.read(Get("a", "k")),
        *next(iter(client.replay("a"))).operations,
    ]

    assert [(record.value, record.attachment) for record in records] == [(value, b"note")] * 4
    preview = client.get_state("a", "k", preview_bytes=100)
    assert (preview.value, preview.attachment) == (value, b"")
    client.put("a", "k", value)
    assert client.get_state("a", "k").attachment == b""


def test_attachments_are_bounded_and_count_towards_the_size_of_responses(client):
    largest = bytes(ATTACHMENT_BYTES_MAX)
    keys = [f"k{number:02}" for number in range(20)]
    for key in keys:
        client.put("a", key, Attached(1, largest))

    for records in (
        client.scan_prefix("a", ""),
        client.get_many("a", keys).values(),
        client.read(*(Get("a", key) for key in keys)),
        [event.operations[0] for event in client.replay("a")],
    ):
        assert [record.attachment == largest for record in records] == [True] * 20
    with pytest.raises(TooLargeError, match="attachment_bytes_max"):
        client.put("a", "k", Attached(1, largest + b"!"))
    with pytest.raises(InvalidValueError, match="must be bytes"):
        client.put("a", "k", Attached(1, "text"))


def test_the_proof_of_an_event_covers_its_attachments(client):
    client.put("a", "k", Attached(1, b"note"))
    (event,) = client.replay("a", with_proof=True)
    assert check_events([event], complete=False).ok

    for forged in (b"nope", b""):
        event.operations[0].attachment = forged
        assert not check_events([event], complete=False).ok


def test_dumps_keep_attachments(client, statehousectl, tmp_path):
    client.put("a", "k", Attached(1, b"\xffnote"))

    assert statehousectl("dump", "a", "-o", tmp_path / "state") == 0
    assert statehousectl("load", "b", tmp_path / "state") == 0
    assert client.get_state("b", "k").attachment == b"\xffnote"
    assert statehousectl("dump", "a", "--history", "-o", tmp_path / "history") == 0
    assert statehousectl("verify", "--file", tmp_path / "history") == 0


def test_attach_skips_records_that_changed(client):
    for key in ("kept", "rewritten", "deleted"):
        client.put("a", key, 1)
    records = client.scan_prefix("a", "")
    client.put("a", "rewritten", 1)
    client.delete("a", "deleted")

    assert client.tooling.attach("a", [(record, b"note") for record in records]) == ["kept"]
    assert [version.attached for version in client.history("a", "kept", reverse=False)] == [
        False,
        True,
    ]
    assert client.get_state("a", "rewritten").attachment == b""


def test_a_touch_makes_no_commit(client):
    client.put("a", "forever", 1)
    last = client.put("a", "k", 1, ttl=3600)
    missing = [f"missing/{number}" for number in range(1100)]

    assert client.touch("a", "forever", *missing, "k") == ["k"]
    assert client.touch("a") == []
    assert [event.commit_ts for event in client.replay(start_ts=last)] == [last]


def test_rollback_undoes_a_change_of_the_attachment_alone(client):
    good = client.put("ada", "photo", Attached("Porto", b"good"))
    client.tooling.attach("ada", [(client.get_state("ada", "photo"), b"bad")])
    assert not client.diff("ada", good)
    assert client.rollback("ada", good)
    assert client.get_state("ada", "photo").attachment == b"good"
    assert client.rollback("ada", good) is None


def test_merge_copies_an_attachment_unless_the_target_changed_the_key(client):
    keys = ["untouched", "rewritten", "reattached"]
    for key in keys:
        client.put("ada", key, Attached("old", b"old"))
    client.fork("ada", "draft")
    client.tooling.attach("draft", [(client.get_state("draft", key), b"draft") for key in keys])
    client.put("ada", "rewritten", "new")
    client.tooling.attach("ada", [(client.get_state("ada", "reattached"), b"own")])
    assert [merged.key for merged in client.merge("draft", "ada").written] == ["untouched"]
    records = client.get_many("ada", keys).values()
    assert [(record.value, record.attachment) for record in records] == [
        ("old", b"draft"),
        ("new", b""),
        ("old", b"own"),
    ]
