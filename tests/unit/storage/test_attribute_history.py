"""Past attributes: what the search finds, and what retention and restores leave of them."""

from itertools import count

import pytest
from statehouse_server.core import limits
from statehouse_server.core.attributes import AttributesUpdate, HistoryQuery
from statehouse_server.core.codec import EntryBody
from statehouse_server.core.keys import Table
from statehouse_server.core.system_records import Cursor, Erasure, Fork, Label, Removal, Rule

from tests.helpers.chain import check_chain
from tests.oracle.stores import InMemory
from tests.oracle.writing import START_US, delete, entry_body, system_operation, write
from tests.unit.storage.timed_history import HOUR_US, History

THREAD = ("framework", "chat")
ADA, BO = ("user_id", "ada-lovelace"), ("user_id", "bo")


@pytest.fixture
def history(tmp_path):
    return History(InMemory(tmp_path))


def tag(*pairs, agent="a", **changes):
    return system_operation(AttributesUpdate(set=pairs, **changes), agent=agent)


def found(history, pair=ADA, **options):
    with history.view() as view:
        rows = view.attribute_history(HistoryQuery("default", [pair]), **options)
        return {row.agent_id: [value for _, value in row.past] for row in rows if row}


def versions_with(history, text):
    return sum(text.encode() in row for row in history.store.tables()[Table.RECORDS].values())


def test_retention_keeps_one_version_for_each_past_user(history):
    history.commit(system_operation(Rule(versions=1)))
    for user in (ADA, ADA, ADA, BO, BO):
        history.commit(tag(THREAD, user), write("message"))
    history.commit(tag(remove=("framework",), replace=True), delete("message"), write("title"))
    history.commit(tag(ADA, agent="no thread"))
    history.commit(tag(BO, agent="no thread"))
    history.trim()
    assert found(history) == {"a": ["bo", "ada-lovelace"]}
    assert versions_with(history, "ada-lovelace") == 1
    with history.view() as view:
        check_chain(view)

    history.commit(system_operation(Removal()))
    history.trim()
    assert found(history) == {}
    assert versions_with(history, "ada-lovelace") == 0


def test_retention_keeps_a_user_under_the_name_that_the_thread_declares(history):
    history.commit(system_operation(Rule(versions=1)))
    history.commit(tag(THREAD, ("user_attribute", "customer"), ("customer", "ada"), ("plan", "a")))
    history.commit(tag(("plan", "b")))
    history.commit(tag(("customer", "bo")))
    history.trim()
    assert found(history, ("customer", "ada")) == {"a": ["bo", "ada"]}
    assert found(history, ("plan", "a")) == {}


def test_an_overflowing_agent_that_is_no_thread_keeps_every_user_in_its_history(history):
    history.commit(system_operation(Rule(versions=1)))
    users = [("user_id", f"u{number}") for number in range(limits.ATTRIBUTES_MAX + 8)]
    for user in users:
        update = AttributesUpdate(add=(("user_attribute", "user_id"), user))
        history.commit(system_operation(update, agent="memory"))
    history.trim()
    assert [user for user in users if "memory" not in found(history, user)] == []


@pytest.mark.parametrize("keeper", ["rule", "fork", "cursor"])
def test_removed_thread_keeps_its_user_as_long_as_any_value(history, keeper):
    history.commit(system_operation(Rule(versions=1)))
    history.commit(system_operation(Rule("", "a longer prefix", versions=1)))
    first = history.commit(tag(THREAD, ADA))
    history.commit(write("message", b'"call 555-0199"'))
    point = history.commit(tag(remove=("framework",), replace=True))
    keep, release = {
        "rule": (Rule("", "mess", duration_us=99 * HOUR_US), Rule("", "mess", deleted=True)),
        "fork": (Fork("a", point), Removal()),
        "cursor": (Cursor("reader", first), Cursor("reader", point + 2)),
    }[keeper]
    history.commit(system_operation(keep, agent="copy"))
    history.commit(system_operation(Removal()))
    history.trim()
    assert versions_with(history, "555-0199") == 1
    assert "a" in found(history)

    history.commit(system_operation(release, agent="copy"))
    history.trim()
    assert versions_with(history, "555-0199") == versions_with(history, "ada-lovelace") == 0


def test_label_of_an_earlier_user_does_not_hide_a_later_one(history):
    history.commit(system_operation(Rule(versions=1)))
    history.commit(system_operation(Label("start", history.commit(tag(THREAD, BO)))))
    history.commit(tag(ADA))
    history.commit(tag(BO))
    history.trim()
    assert found(history) == {"a": ["bo", "ada-lovelace"]}


def test_erasure_in_progress_hides_its_agent_and_does_not_fail_the_search(history):
    point = history.commit(tag(THREAD, ADA), tag(THREAD, ADA, agent="b"))
    history.commit(system_operation(Fork("a", point), agent="copy"))
    assert list(found(history)) == ["a", "b", "copy"]
    history.store.apply(entry_body(history.writer.submit(system_operation(Erasure()))))
    with history.view() as view:
        assert view._lineage.erasures
    assert list(found(history)) == ["b"]


def test_search_skips_unreadable_agents_and_yields_to_other_work(history):
    for _ in range(3):
        history.commit(*[tag(THREAD, BO)] * 100)
    history.commit(tag(THREAD, ADA, agent="b"), tag(THREAD, ADA, agent="secret"))
    assert list(found(history, may_read=lambda agent: agent != "secret")) == ["b"]
    with history.view() as view:
        assert next(view.attribute_history(HistoryQuery("default", [ADA]))) is None


def test_every_user_of_a_full_thread_is_found(history):
    history.commit(tag(THREAD, *[("tag", str(n)) for n in range(limits.ATTRIBUTES_MAX - 1)]))
    users = [("user_id", str(number)) for number in range(2 * limits.ATTRIBUTES_MAX)]
    for user in users:
        history.commit(system_operation(AttributesUpdate(add=(user,))))
    assert all(user[1] in found(history, user)["a"] for user in users)


@pytest.mark.parametrize(("level", "kept"), [(1, ()), (2, (THREAD, ADA))])
def test_replacement_follows_the_level_of_its_entry(history, level, kept):
    times = count(START_US)
    for operation in (tag(THREAD, ADA), tag(("review", "done"), replace=True)):
        history.store.apply(
            EntryBody(next(times), (history.writer.submit(operation),), level, b"s" * 32)
        )
    with history.view() as view:
        assert view.attributes("default", "a").pairs == (("review", "done"), *kept)
