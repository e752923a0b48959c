"""Erasing a fork hides its inherited values from all reads, but not in its ancestor."""

import pytest
from statehouse_server.core.codec import ERASED
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table, agent_key, agent_of
from statehouse_server.core.system_records import Erasure, Fork, Label, Removal, Rule
from statehouse_server.storage.mvcc import erasure_preview

from tests.helpers.chain import check_chain
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import START_US, Writer, add, entry_body, system_operation, write


class History:
    """A store, and commits to it."""

    def __init__(self):
        self.store, self._writer = MemoryStore(), Writer()

    def commit(self, *operations):
        ((result,),) = self.store.apply(entry_body(self._writer.submit(*operations)))
        while self.store.head.erasures:
            self.store.apply(entry_body(erases=True))
        return result

    def trim(self):
        day_us = 24 * 60 * 60 * 1_000_000
        for at_us in (START_US + day_us, START_US + 2 * day_us):
            self.store.apply(entry_body(self._writer.submit(write("tick")), at_us=at_us))
            for _ in range(4):
                self.store.apply(entry_body(at_us=at_us, trims=True))

    def fork(self, parent, agent):
        self.commit(system_operation(Fork(parent, self.store.head.commit_ts), agent=agent))


def erased_between_two_forks():
    history = History()
    history.commit(write("k", b"41"))
    history.commit(write("k", b"42"))
    history.fork("a", "f")
    history.fork("f", "g")
    history.commit(system_operation(Erasure(key="k"), agent="f"))
    return history


@pytest.mark.parametrize("agent", ["f", "g"])
def test_no_read_through_the_fork_returns_an_inherited_value(agent):
    with erased_between_two_forks().store.view() as view:
        check_chain(view)
        assert view.get("default", "a", "k").value == b"42"
        assert view.get("default", agent, "k", 2).erased
        assert view.get_version("default", agent, "k", 1).erased
        assert not list(view.scan("default", agent, at=2))
        assert [row.record.erased for row in view.versions("default", agent, "k", 1, 2)] == [
            True
        ] * 2
        (commit,) = view.explain("default", agent, "k", 2)
        assert commit.event.values[0] is ERASED
        _, event = view.events("default", agent, 1, 2, with_before=True, with_proof=True)
        assert event.values[0] is ERASED
        assert (event.salts, event.context.before[0].value) == ([b""], b"")


def test_increment_does_not_build_on_a_masked_value():
    history = erased_between_two_forks()
    assert history.commit(add("k", 1, agent="g")).results[0].number == 1


def test_a_later_generation_inherits_everything_again():
    history = erased_between_two_forks()
    history.commit(system_operation(Erasure(), agent="f"), system_operation(Removal(), agent="f"))
    history.commit(system_operation(Erasure(), agent="f"))
    history.fork("a", "f")
    with history.store.view() as view:
        assert view.get("default", "f", "k").value == b"42"
        assert view.get("default", "g", "k").erased
    assert history.commit(add("k", 1, agent="f")).results[0].number == 43


@pytest.mark.parametrize(
    ("erasure", "removed"),
    [
        (Erasure(key="k"), "a"),
        (Erasure(), "f"),
    ],
)
def test_a_removal_may_only_follow_a_complete_erasure_of_its_agent(erasure, removed):
    history = erased_between_two_forks()
    result = history.commit(system_operation(erasure), system_operation(Removal(), agent=removed))
    assert result.reason == Reason.INVALID_ARGUMENT


def test_fork_does_not_see_erasures_of_keys_it_never_inherited():
    history = History()
    history.commit(write("k"))
    history.fork("a", "f")
    history.commit(write("private/name"))
    history.commit(system_operation(Erasure(key="private/name")))
    history.commit(system_operation(Erasure(prefix="private/")))
    history.commit(system_operation(Erasure()), system_operation(Removal()))
    with history.store.view() as view:
        (event,) = view.events("default", "f", 3)
    assert (event.commit_ts, event.erases_through, len(event.rows)) == (6, 1, 1)


def test_fork_replay_omits_a_large_erasure_of_keys_that_it_did_not_inherit():
    history = History()
    history.commit(write("k"))
    history.fork("a", "f")
    history.commit(*(write(f"private/{number}") for number in range(300)))
    history.commit(system_operation(Erasure(prefix="private/")))
    with history.store.view() as view:
        assert [event.commit_ts for event in view.events("default", "f") if event] == [1, 2]


def test_preview_reports_when_it_has_not_examined_all_forks(monkeypatch):
    monkeypatch.setattr(erasure_preview, "RELATED_MAX", 1)
    with erased_between_two_forks().store.view() as view:
        rows = list(view.preview_erasure("default", "a", Erasure(), lambda _: True))
    assert [(row.agent_id, row.incomplete) for row in rows] == [("f", False), ("a", True)]
    assert not rows[-1].live_forks_listed


def test_preview_tells_whether_a_fork_that_it_hides_is_live():
    history = History()

    def preview():
        with history.store.view() as view:
            (row,) = view.preview_erasure("default", "a", Erasure(), lambda name: name == "a")
        return row

    history.commit(write("k"))
    assert preview().live_forks_listed
    history.fork("a", "f")
    assert not preview().live_forks_listed
    history.commit(system_operation(Removal(), agent="f"))
    assert preview().live_forks_listed
    assert preview().incomplete
    history.commit(write("unrelated", agent="f"))
    assert preview().live_forks_listed


def test_preview_lists_a_removed_merge_target_even_after_its_pin_is_dropped():
    history = History()
    history.commit(system_operation(Rule("source", "", 1)))
    history.commit(write("other"))
    for agent in ("source", "target"):
        history.fork("a", agent)
    merged_ts = history.commit(write("k", agent="source")).commit_ts
    history.commit(
        write("k", agent="target"),
        system_operation(Label("merged/source", merged_ts), agent="target"),
    )
    history.commit(system_operation(Removal(), agent="target"))
    history.commit(write("k", agent="source"))
    history.trim()
    assert agent_key("default", "source") not in map(
        agent_of, history.store.rows.tables[Table.PINS]
    )
    with history.store.view() as view:
        row, _ = view.preview_erasure("default", "source", Erasure(key="k"), lambda _: True)
    assert (row.agent_id, row.relation, row.removed) == ("target", "merge", True)
