"""An erased value is gone at every point in history, and the history still verifies."""

import pytest
from statehouse_server.core import codec, limits
from statehouse_server.core.codec import ERASED
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed, Expectation, Metadata
from statehouse_server.core.system_records import Erasure, Fork, Removal

from tests.helpers.chain import check_chain
from tests.helpers.selection import extended
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import entry_body, expect, system_operation, write


@pytest.fixture(params=[InMemory, *extended([OnRocksDB])])
def store(request, tmp_path):
    store = request.param(tmp_path)
    yield store
    store.close()


def finish_erasures(store):
    """Applies log entries until all erasures complete; returns the number of steps."""
    steps = 0
    while store.store.head.erasures:
        store.apply(entry_body(erases=True))
        steps += 1
    return steps


def erase(store, writer, agent="a", **scope):
    (result,) = store.commit(writer.submit(system_operation(Erasure(**scope), agent=agent)))
    assert isinstance(result, Committed)
    return finish_erasures(store)


def any_row_contains(store, secret):
    return any(secret in row for rows in store.tables().values() for row in rows.values())


def keys(view, agent="a", at=None):
    return [key for key in view.keys("default", agent, at=at) if key]


def test_first_of_two_writes_in_one_commit_reads_as_erased(store, writer):
    store.commit(writer.submit(write("k", b"1"), write("k", b"2")))
    erase(store, writer, key="k")
    with store.view() as view:
        event, _ = view.events("default", "a", with_before=True)
    _, before = event.context.before
    assert (before.version, before.kind, before.value, before.erased) == (1, 0, b"", True)


@pytest.mark.parametrize(("scope", "left"), [({}, 0), ({"prefix": "k"}, 1), ({"before": 4}, 2)])
def test_a_preview_is_the_same_at_every_step_of_an_erasure(store, writer, scope, left):
    def versions_in_fork(previewed):
        with store.view() as view:
            rows = view.preview_erasure("default", previewed, Erasure(), lambda _: True)
            return [row.version_count for row in rows if row and row.agent_id == "f"]

    store.commit(writer.submit(write("k")))
    store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
    numbers = range(3 * limits.ERASURE_ROWS_MAX)
    store.commit(writer.submit(*(write(f"k{number}", agent="f") for number in numbers)))
    store.commit(writer.submit(write("k0", agent="f"), write("other", agent="f")))
    store.commit(writer.submit(system_operation(Erasure(**scope), agent="f")))
    assert store.store.head.erasures
    while store.store.head.erasures:
        store.apply(entry_body(erases=True))
        assert versions_in_fork("a") == versions_in_fork("f") == [left]


def test_no_row_contains_the_erased_value(store, writer):
    store.commit(writer.submit(write("k", b'"secret"'), write("other", b'"open"')))
    store.commit(writer.submit(write("k", b'"secret too"')))
    assert erase(store, writer, key="k") == 1
    assert not any_row_contains(store, b"secret")
    assert any_row_contains(store, b"open")
    with store.view() as view:
        check_chain(view)
        assert keys(view) == ["other"]
        assert keys(view, at=1) == ["other"]
        assert view.get("default", "a", "k", 1).erased
        current_record = view.get("default", "a", "k")
        assert (
            current_record.kind,
            current_record.version,
            current_record.commit_ts,
            current_record.erased,
        ) == (0, 3, 3, False)
        values = [event.values for event in view.events("default", "a") if event]
        assert values[1][0] is ERASED


@pytest.mark.parametrize("scope", [{"prefix": "p/"}, {}])
def test_prefix_or_agent_is_erased_in_steps(store, writer, scope, monkeypatch):
    monkeypatch.setattr(limits, "ERASURE_ROWS_MAX", 3)
    store.commit(writer.submit(*[write(f"p/{number}", b'"secret"') for number in range(9)]))
    store.commit(writer.submit(write("q", b'"open"')))
    assert erase(store, writer, **scope) >= 3
    assert not any_row_contains(store, b"secret")
    with store.view() as view:
        check_chain(view)
        assert keys(view) == (["q"] if scope else [])


def test_versions_after_the_cutoff_are_kept(store, writer):
    store.commit(writer.submit(write("k", b'"secret"')))
    store.commit(writer.submit(write("k", b'"kept"')))
    erase(store, writer, before=2)
    assert not any_row_contains(store, b"secret")
    with store.view() as view:
        check_chain(view)
        assert view.get("default", "a", "k").value == b'"kept"'


def test_erasure_propagates_to_forks_but_not_to_parents(store, writer):
    store.commit(writer.submit(write("k", b'"secret"'), write("l", b'"parent"')))
    store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
    erase(store, writer, key="k")
    with store.view() as view:
        assert keys(view, "f") == ["l"]
        assert view.get("default", "f", "k").erased
    erase(store, writer, agent="f")
    with store.view() as view:
        check_chain(view)
        assert keys(view, "f") == []
        assert keys(view) == ["l"]


def test_agent_is_unavailable_during_erasure_and_the_op_id_can_be_retried(store, writer):
    store.commit(writer.submit(write("k")))
    store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
    store.commit(writer.submit(system_operation(Erasure(), agent="a")))
    attempts = [writer.submit(write("k", agent=agent)) for agent in "af"]
    for attempt in attempts:
        (result,) = store.commit(attempt)
        assert result.reason == Reason.OVERLOADED
    dependent_commit = writer.submit(write("k", agent="b"), metadata=Metadata(caused_by=(1,)))
    assert isinstance(store.commit(dependent_commit)[0], Committed)
    with store.view() as view:
        with pytest.raises(RequestError, match="being erased"):
            list(view.explain("default", "b", "k"))
        for agent in "af":
            with pytest.raises(RequestError, match="being erased"):
                view.get("default", agent, "k")
            with pytest.raises(RequestError, match="being erased"):
                keys(view, agent)
        with pytest.raises(RequestError, match="being erased"):
            list(view.events())
        assert keys(view, "b") == ["k"]
    finish_erasures(store)
    for attempt in attempts:
        assert isinstance(store.commit(attempt)[0], Committed)


def test_earlier_preconditions_fail_after_erasure(store, writer):
    store.commit(writer.submit(write("k")))
    erase(store, writer)
    (result,) = store.commit(
        writer.submit(write("k"), preconditions=[expect("k", Expectation.VERSION, 1)])
    )
    assert result.reason == Reason.CONFLICT


def test_retry_returns_the_original_result_after_erasure(store, writer):
    attempt = writer.submit(write("k", b'"secret"'))
    (first,) = store.commit(attempt)
    erase(store, writer)
    assert store.commit(attempt) == [first]


def test_erased_value_without_an_erasure_fails_verification(store, writer):
    store.commit(writer.submit(write("k", b'"secret"')))
    ((key, row),) = [
        (key, row) for key, row in store.tables()[Table.RECORDS].items() if b"secret" in row
    ]
    store.rows.write([(Table.RECORDS, key, codec.erased_record(row))], [])
    with store.view() as view:
        last = [row for row in view.verify() if row][-1]
        assert "no erasure covers it" in last.fault


def test_erased_values_of_a_removed_agent_are_not_listed(store, writer):
    store.commit(writer.submit(write("k", b'"secret"'), write("l", b'"open"')))
    store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
    store.commit(writer.submit(system_operation(Removal())))
    erase(store, writer, key="k")
    assert not any_row_contains(store, b"secret")
    with store.view() as view:
        check_chain(view)
        assert view.get("default", "a", "k", 1).erased
        assert keys(view, at=1) == keys(view, "f") == ["l"]
        assert [row.agent_id for row in view.agents("default")] == ["f"], "it stays removed"
        assert [event.commit_ts for event in view.events("default", "a") if event] == [1, 3, 4]
    (result,) = store.commit(writer.submit(system_operation(Fork("f", 2), agent="a")))
    assert isinstance(result, Committed)
    with store.view() as view:
        check_chain(view)
        assert keys(view) == ["l"]


def test_open_view_sees_the_erasure_of_a_removed_agent(store, writer):
    store.commit(writer.submit(write("k", b'"secret"')))
    with store.view() as view:
        store.commit(writer.submit(system_operation(Removal())))
        erase(store, writer)
        assert view.get("default", "a", "k").erased
        assert keys(view) == list(view.scan("default", "a")) == []


def test_erasure_between_generations_belongs_to_neither(store, writer):
    store.commit(writer.submit(write("k"), write("k", agent="p")))
    store.commit(writer.submit(system_operation(Removal())))
    erase(store, writer)
    store.commit(writer.submit(write("k", agent="p")))
    store.commit(writer.submit(system_operation(Fork("p", 4), agent="a")))

    def events(*bounds, **options):
        events = view.events("default", "a", *bounds, **options)
        return [event.commit_ts for event in events if event]

    with store.view() as view:
        assert events() == [1, 4, 5]
        assert events(2, follows=True) == [2, 3, 5], "a watcher sees every event, in order"


def test_reused_name_does_not_repeat_versions(store, writer):
    store.commit(writer.submit(write("k")))
    erase(store, writer)
    with store.view() as view:
        erased_version = view.get("default", "a", "k").version
    store.commit(writer.submit(system_operation(Removal())))
    store.commit(writer.submit(write("k")))
    with store.view() as view:
        assert view.get("default", "a", "k").version > erased_version
