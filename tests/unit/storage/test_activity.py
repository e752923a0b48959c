"""Recent activity, its pagination and event counts, compared with brute-force results."""

from functools import partial
from random import Random

import pytest
from statehouse_server.core.model import Metadata
from statehouse_server.core.query_results import NextPage
from statehouse_server.core.system_records import Fork, Removal
from statehouse_server.storage import activity

from tests.fixtures import stores
from tests.oracle.writing import delete, entry_body, system_operation, write

AGENTS = ("a", "b", "chat/", "chat/1", "chat/2", "chat/x/1", "team/a", "team/b")


store = stores.in_memory


def commit(store, writer, *operations, **options):
    store.apply(entry_body(writer.submit(*operations, **options)))


def pages(read, limit):
    """Returns all rows of a paginated list."""
    rows, before = [], 10**6
    while before:
        page = [row for row in read(before, limit) if row is not None]
        before = page.pop().before if page and isinstance(page[-1], NextPage) else 0
        rows += page
    return rows


@pytest.mark.parametrize("events_max", [3, 10_000])
def test_agents_and_groups_appear_once_ordered_by_last_commit(
    store, writer, monkeypatch, events_max
):
    monkeypatch.setattr(activity, "EVENTS_MAX", events_max)
    random = Random(7)
    last_commits = {}
    for commit_ts in range(1, 61):
        names = random.sample(AGENTS, random.choice((1, 1, 2)))
        if commit_ts % 20 == 0 and last_commits.get(("default", names[0])):
            commit(store, writer, system_operation(Removal(), agent=names[0]))
            del last_commits["default", names[0]]
            continue
        namespace = random.choice(("default", "default", "n"))
        commit(store, writer, *[write("k", agent=name, namespace=namespace) for name in names])
        last_commits |= {(namespace, name): commit_ts for name in names}
    for prefix in ("", "chat/", "t", "none"):
        for delimiter in ("", "/"):
            expected = {}
            for (namespace, agent), commit_ts in last_commits.items():
                if namespace != "default" or not agent.startswith(prefix):
                    continue
                rest = agent[len(prefix) :]
                head, separator, _ = rest.partition(delimiter) if delimiter else (rest, "", "")
                name = prefix + head + separator
                expected[name] = max(commit_ts, expected.get(name, 0))
            for limit in (1, 3, 100):
                with store.view() as view:
                    rows = pages(
                        lambda before, maximum, view=view, prefix=prefix, delimiter=delimiter: (
                            view.activity.agents(
                                "default", prefix, delimiter, min(before, 61), maximum
                            )
                        ),
                        limit,
                    )
                actual = [(row.agent_id, row.last.commit_ts) for row in rows]
                assert dict(actual) == expected
                assert len(actual) == len(expected)
                assert [ts for _, ts in actual] == sorted(expected.values(), reverse=True)


@pytest.mark.parametrize("events_max", [1, 5000])
@pytest.mark.parametrize("limit", [1, 2, 4])
def test_a_page_may_end_inside_a_commit(store, writer, monkeypatch, events_max, limit):
    monkeypatch.setattr(activity, "EVENTS_MAX", events_max)
    for names in ("zyxab", "edcba", "mc"):
        commit(store, writer, *[write("k", agent=name) for name in names])
    names, position = "", NextPage(4)
    while position:
        with store.view() as view:
            page = view.activity.agents(
                "default", "", "", position.before, limit, after_name=position.after_name
            )
            rows = [row for row in page if row]
        position = rows.pop() if rows and isinstance(rows[-1], NextPage) else None
        assert len(rows) == limit or position is None
        names += "".join(row.agent_id for row in rows)
    assert names == "cm" + "abde" + "xyz"


@pytest.mark.parametrize("events_max", [1, 2, 3, 5000])
@pytest.mark.parametrize("limit", [1, 2, 9])
def test_a_large_group_is_on_one_page(store, writer, monkeypatch, events_max, limit):
    monkeypatch.setattr(activity, "EVENTS_MAX", events_max)
    monkeypatch.setattr(activity, "GROUP_AGENTS_MAX", 2)
    for names in ("g/1 g/2 h/1 h/2", "a", "h/3", "b g/3", "c", "d g/4 z", "e"):
        commit(store, writer, *[write("k", agent=name) for name in names.split()])
    names, position = [], NextPage(8)
    while position:
        with store.view() as view:
            page = view.activity.agents(
                "default", "", "/", position.before, limit, after_name=position.after_name
            )
            rows = [row for row in page if row]
        position = rows.pop() if rows and isinstance(rows[-1], NextPage) else None
        names += [row.agent_id for row in rows]
    expected = ["e", "d", "g/", "z", "c", "b", "h/", "a"]
    assert sorted(names) == sorted(expected)
    assert names == expected or events_max < 5


@pytest.mark.parametrize("events_max", [1, 5000])
def test_a_user_sees_what_a_store_with_only_their_agents_would_show(
    store, writer, monkeypatch, events_max
):
    monkeypatch.setattr(activity, "EVENTS_MAX", events_max)
    readable = ("chat", True), ("chat/1", False), ("chat/10", True), ("chat/3", True), ("t", False)
    commit(store, writer, *[write("k", agent=name) for name in ("chat", "chat/10", "chats", "t/1")])
    commit(store, writer, *[write("k", agent=name) for name in ("chat/1", "chat/2", "chat/30")])
    commit(store, writer, write("k", agent="chat/2"), write("k", agent="secret/1"))

    def listed(prefix, delimiter):
        with store.view() as view:
            agents = partial(view.activity.agents, "default", prefix, delimiter)
            rows = pages(lambda before, limit: agents(min(before, 4), limit, readable), 1)
        return {row.agent_id: (row.agents, [op.agent_id for op in row.last.rows]) for row in rows}

    assert listed("", "/") == {"chat/": (2, ["chat/1"]), "chat": (0, ["chat"]), "t/": (1, ["t/1"])}
    assert listed("chat/", "") == {"chat/1": (0, ["chat/1"]), "chat/10": (0, ["chat/10"])}
    assert listed("secret", "") == listed("chat/2", "/") == {}


def test_agent_has_its_details_and_group_its_size(store, writer):
    commit(store, writer, write("k", agent="chat/1"), write("k", agent="a"))
    commit(store, writer, system_operation(Fork("a", 1), agent="chat/2"))
    commit(store, writer, delete("k", agent="a"))
    with store.view() as view:
        agent_group, fork, a = (
            next(row for row in view.activity.agents("default", prefix, "/", 4, 9) if row)
            for prefix in ("ch", "chat/2", "a")
        )
    assert (agent_group.agent_id, agent_group.agents) == ("chat/", 2)
    assert (fork.parent_id, fork.events, fork.first_commit_ts, fork.is_live) == ("a", 2, 2, True)
    assert (a.agents, a.events, a.is_live) == (0, 2, False)
    assert [row.key for row in a.last.rows] == ["k"]


def test_runs_are_ordered_by_last_commit(store, writer):
    for run_id, agent in (("r1", "a"), ("r2", "b"), ("r1", "b"), ("", "a"), ("r3", "a")):
        commit(store, writer, write("k", agent=agent), metadata=Metadata(run_id=run_id))
    with store.view() as view:

        def runs(agent_id="", prefix="", limit=9):
            read = view.activity.runs
            return pages(
                lambda before, maximum: read("default", agent_id, prefix, min(before, 6), maximum),
                limit,
            )

        rows = runs()
        actual = [(row.run_id, row.first.commit_ts, row.last.commit_ts, row.agents) for row in rows]
        assert actual == [("r3", 5, 5, ("a",)), ("r1", 1, 3, ("a", "b")), ("r2", 2, 2, ("b",))]
        rows = runs(limit=1)
        assert [row.run_id for row in rows] == ["r3", "r1", "r2"]
        assert [row.run_id for row in runs("a")] == ["r3", "r1"]
        assert [row.run_id for row in runs("b", "r2")] == ["r2"]


def test_events_are_counted_across_forks_and_reused_names(store, writer):
    expected = {"a": [0], "f": [0]}

    def record_commit(*operations, **counts):
        commit(store, writer, *operations)
        for agent, history in expected.items():
            history.append(counts.get(agent, history[-1]))

    record_commit(write("k"), a=1)
    record_commit(write("k", agent="f"))
    record_commit(write("k"), a=2)
    record_commit(system_operation(Removal(), agent="f"))
    record_commit(write("k"), a=3)
    record_commit(system_operation(Fork("a", 3), agent="f"))
    record_commit(write("k"), a=4)
    record_commit(write("k", agent="f"))
    # The fork sees its parent's first two events, then its own.
    expected["f"] = [0, 1, 1, 2, 2, 2, 3, 3, 4]
    with store.view() as view:
        for agent, counts in expected.items():
            assert list(view.activity.counts("default", agent, range(9))) == counts
        assert list(view.activity.counts("default", "nobody", [0, 8])) == [0, 0]
        assert view.activity.commit_range("default", "f", 8) == (1, 8)
        assert view.activity.commit_range("default", "nobody", 8) == (0, 0)
