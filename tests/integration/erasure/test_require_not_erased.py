"""`require_not_erased` keeps a writer from storing again what was erased after it had read it."""

import pytest

from statehouse import ConflictError

pytestmark = pytest.mark.extended


def write_back(statehouse, since):
    with statehouse.begin_transaction() as tx:
        tx.require_not_erased("chat", since=since)
        tx.put("summaries", "chat", "ada@example.com")


def test_writes_deletions_and_other_agents_erasures_do_not_conflict(statehouse):
    statehouse.put("other", "turn", "hello")
    since = statehouse.head().commit_ts
    statehouse.put("chat", "turn", "hello")
    statehouse.delete("chat", "turn")
    statehouse.erase("other", everything=True, reason="request 1")

    write_back(statehouse, since)

    assert statehouse.get("summaries", "chat") == "ada@example.com"


@pytest.mark.parametrize(
    "change",
    [
        lambda statehouse: statehouse.erase("chat", key="turn", reason="request 1"),
        lambda statehouse: statehouse.remove_agent("chat"),
    ],
    ids=["erasure", "removal"],
)
def test_an_erasure_or_a_removal_after_the_read_rejects_the_commit(statehouse, change):
    statehouse.put("chat", "turn", "ada@example.com")
    since = statehouse.get_state("chat", "turn").served_at
    change(statehouse)

    with pytest.raises(ConflictError, match="removed, or something in it was erased") as raised:
        write_back(statehouse, since)

    assert [conflict.is_erasure for conflict in raised.value.conflicts] == [True]
    assert statehouse.get("summaries", "chat") is None
    write_back(statehouse, statehouse.head().commit_ts)
