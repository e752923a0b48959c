"""Retention keeps the snapshots from which a latest checkpoint rebuilds a delta channel.

tests/frameworks checks the same with real graphs.
"""

import json

import pytest
from statehouse_server.core.errors import RequestError
from statehouse_server.core.system_records import Fork, Removal, Rule

from tests.oracle.stores import InMemory
from tests.oracle.writing import system_operation, write
from tests.unit.storage.timed_history import History

DELTA, PLAIN = "langgraph/channel//messages", "langgraph/channel//topic"


def put_checkpoint(history, number):
    record = {"values": {}, "metadata": {"counters_since_delta_snapshot": {"messages": [1, 1]}}}
    return history.commit(
        write(DELTA, b"%d" % number),
        write(PLAIN, b"%d" % number),
        write(f"langgraph/checkpoint//{number}", json.dumps(record).encode()),
        write("langgraph/newest/", b'"%d"' % number),
    )


@pytest.mark.parametrize("reader", ["a", "copy"])
def test_only_a_delta_channel_keeps_its_replaced_versions(tmp_path, reader):
    history = History(InMemory(tmp_path))
    history.commit(system_operation(Rule("", "", versions=1)))
    first_ts, last_ts = put_checkpoint(history, 1), put_checkpoint(history, 2)
    if reader == "copy":
        history.commit(system_operation(Fork("a", last_ts), agent="copy"))
        history.commit(system_operation(Removal()))
    history.trim()
    with history.view() as view:
        assert view.get("default", reader, DELTA, at=first_ts).value == b"1"
        with pytest.raises(RequestError, match="no longer kept"):
            view.get("default", reader, PLAIN, at=first_ts)


def test_the_latest_checkpoint_keeps_the_values_that_an_older_branch_has_replaced(tmp_path):
    history = History(InMemory(tmp_path))
    history.commit(system_operation(Rule("", "", versions=1)))
    # The latest checkpoint has the highest id, and need not be the last one that was written.
    first_ts, latest_ts, branch_ts, _ = (put_checkpoint(history, number) for number in (1, 9, 2, 3))
    history.trim()
    with history.view() as view:
        assert view.get("default", "a", PLAIN, at=latest_ts).value == b"9"
        for at in (first_ts, branch_ts):
            with pytest.raises(RequestError, match="no longer kept"):
                view.get("default", "a", PLAIN, at=at)
