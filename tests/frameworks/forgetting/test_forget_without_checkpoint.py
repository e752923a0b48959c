"""A thread whose first checkpoint failed has its tasks' writes, and may have nothing else."""

import pytest
from statehouse.forgetting import (
    ExportIncompleteError,
    ForgetIncompleteError,
    export_customer,
    forget,
)
from statehouse.integrations.langgraph import StatehouseSaver

from tests.fixtures import clients
from tests.frameworks.support.forget_support import EMAIL, history_of, write_in_run

ADA = {"metadata": {"user_id": "ada"}, "reason": "request"}


client = clients.in_new_namespace


def store_only_input(client, thread):
    """Store what savers up to 0.15.0 did, which gave the writes no user."""
    config = {"configurable": {"thread_id": thread, "checkpoint_ns": "", "checkpoint_id": "1"}}
    StatehouseSaver(client).put_writes(config, [("messages", [EMAIL])], "task")


def threads_without_user(client):
    return forget(client, **ADA, dry_run=True).gaps.get("no-user", ())


@pytest.mark.parametrize("is_indexed_first", [False, True])
def test_it_counts_as_having_no_user(client, is_indexed_first):
    write_in_run(client, "bobs", ("notes",), "stays", user_id="bob")
    if is_indexed_first:
        assert threads_without_user(client) == ()
    store_only_input(client, "first")
    with pytest.raises(ForgetIncompleteError, match="have no user") as raised:
        forget(client, **ADA)
    assert raised.value.report.gaps == {"no-user": ("first",)}

    client.erase("first", everything=True, reason="request")
    assert (threads_without_user(client), EMAIL in history_of(client)) == ((), False)


def test_it_stops_counting_once_a_checkpoint_names_its_user_but_not_once_it_is_deleted(client):
    for thread in ("continued", "reused"):
        store_only_input(client, thread)
    assert threads_without_user(client) == ("continued", "reused")
    StatehouseSaver(client).delete_thread("reused")
    for thread in ("continued", "reused"):
        write_in_run(client, thread, ("notes",), "stays", user_id="bob")
    assert threads_without_user(client) == ("reused",)


def test_with_a_user_it_is_erased_and_a_copy_does_not_pass_over_it(client, tmp_path):
    store_only_input(client, "first")
    client.set_attributes("first", {"framework": "langgraph", "user_id": "ada"})
    with pytest.raises(ExportIncompleteError) as raised:
        export_customer(client, tmp_path / "copy", metadata=ADA["metadata"])
    assert raised.value.report.gaps == {"undecoded": ("first",)}
    assert [item.name for item in forget(client, **ADA).erased] == ["first"]
    assert EMAIL not in history_of(client)
