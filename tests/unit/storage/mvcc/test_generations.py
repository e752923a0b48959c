"""Removing an agent keeps its history readable, and reusing its name starts a new generation."""

from copy import deepcopy
from dataclasses import dataclass
from itertools import product
from random import Random

import pytest
from statehouse_server.core.errors import Reason
from statehouse_server.core.model import Committed, Expectation
from statehouse_server.core.system_records import (
    FORK,
    LEASE,
    REMOVED,
    Fork,
    Lease,
    Removal,
    decode_system_record,
)

from tests.helpers.chain import check_chain
from tests.helpers.selection import extended
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import Writer, create, delete, expect, system_operation, write


@pytest.fixture(params=[InMemory, *extended([OnRocksDB])])
def store(request, tmp_path):
    store = request.param(tmp_path)
    yield store
    with store.view() as view:
        check_chain(view)
    store.close()


def remove(agent="a"):
    return system_operation(Removal(), agent=agent)


def keys(view, agent="a", at=None):
    return [key for key in view.keys("default", agent, at=at) if key]


def test_removed_agent_has_no_keys_but_keeps_its_history(store, writer):
    store.commit(writer.submit(write("k"), write("l")))
    store.commit(writer.submit(remove()))
    with store.view() as view:
        assert keys(view) == []
        assert keys(view, at=1) == ["k", "l"]
        assert view.get("default", "a", "k", 1).version == 1
        deleted = view.get("default", "a", "k")
        assert (deleted.kind, deleted.commit_ts) == (0, 2)
        assert [row.agent_id for row in view.agents("default")] == []
        events = [event.commit_ts for event in view.events("default", "a") if event]
        assert events == [1, 2], "its last generation can be replayed"


def test_an_earlier_view_still_lists_a_removed_agent(store, writer):
    store.commit(writer.submit(write("k")))
    with store.view() as before:
        store.commit(writer.submit(remove()))
        assert [row.agent_id for row in before.agents("default")] == ["a"]
        assert keys(before) == ["k"]


def test_reused_name_starts_empty_and_old_preconditions_fail(store, writer):
    store.commit(writer.submit(write("k"), write("other")))
    store.commit(writer.submit(write("busy", agent="b"), write("busy", agent="b")))
    store.commit(writer.submit(remove()))
    for expectation, number in [
        (Expectation.VERSION, 1),
        (Expectation.UNCHANGED_SINCE, 1),
        (Expectation.VERSION, 0),
    ]:
        (result,) = store.commit(
            writer.submit(write("k"), preconditions=[expect("k", expectation, number)])
        )
        assert result.reason == Reason.CONFLICT
    with store.view() as view:
        version = view.get("default", "a", "k").version
    (result,) = store.commit(
        writer.submit(write("k"), preconditions=[expect("k", Expectation.VERSION, version)])
    )
    assert result.versions == (version + 1,)
    assert version > 2, "higher than all earlier versions"
    with store.view() as view:
        assert keys(view) == ["k"]
        assert keys(view, at=2) == ["k", "other"]
        assert [event.commit_ts for event in view.events("default", "a") if event] == [4]


def test_forks_still_read_a_removed_parent(store, writer):
    store.commit(writer.submit(write("k", b"1")))
    store.commit(writer.submit(system_operation(Fork("a", 1), agent="f")))
    store.commit(writer.submit(remove()))
    store.commit(writer.submit(write("k", b"2")))
    store.commit(writer.submit(system_operation(Fork("a", 1), agent="g")))
    with store.view() as view:
        for fork in "fg":
            assert view.get("default", fork, "k").value == b"1"
            assert keys(view, fork) == ["k"]
        assert view.get("default", "a", "k").value == b"2"


def test_removed_name_can_be_reused_for_a_fork(store, writer):
    store.commit(writer.submit(write("own"), write("k", b"old")))
    store.commit(writer.submit(write("k", b"parent", agent="p")))
    store.commit(writer.submit(remove()))
    (result,) = store.commit(writer.submit(system_operation(Fork("p", 2), agent="a")))
    assert isinstance(result, Committed)
    with store.view() as view:
        assert keys(view) == ["k"]
        assert view.get("default", "a", "k").value == b"parent"
        assert view.get("default", "a", "k", 1).value == b"old"
        assert keys(view, at=1) == ["k", "own"]
    (result,) = store.commit(writer.submit(write("k"), delete("own")))
    assert min(result.versions) > 1


def test_precondition_on_the_clusters_highest_version_fails_after_a_removal(store, writer):
    store.commit(writer.submit(write("k"), write("k")))
    store.commit(writer.submit(remove()))
    stale = expect("k", Expectation.VERSION, 2)
    (result,) = store.commit(writer.submit(write("k"), preconditions=[stale]))
    assert result.reason == Reason.CONFLICT


def test_removal_counts_as_a_change_even_if_a_fork_inherits_an_older_value(store, writer):
    fork_under_a_removed_name(store, writer)
    for since, should_commit in (4, False), (6, True):
        unchanged = expect("k", Expectation.UNCHANGED_SINCE, since)
        (result,) = store.commit(writer.submit(write("k"), preconditions=[unchanged]))
        assert isinstance(result, Committed) == should_commit


def test_a_skipped_create_reports_the_version_written_before_it(store, writer):
    store.commit(writer.submit(*[write("busy", agent="b")] * 5))
    fork_under_a_removed_name(store, writer)
    (result,) = store.commit(writer.submit(write("k"), create("k", b"2")))
    assert result.versions == (7, 7)


def test_a_fork_shows_nothing_of_an_earlier_generation_of_its_parent(store, writer):
    store.commit(writer.submit(write("k", b'"secret"')))
    store.commit(writer.submit(remove()))
    store.commit(writer.submit(write("greeting")))
    store.commit(writer.submit(system_operation(Fork("a", 3), agent="f")))
    fork = "default", "f"
    with store.view() as view:
        for at in 1, 2:
            assert view.get(*fork, "k", at) is None
            assert view.get_version(*fork, "k", 1, at) is None
            assert keys(view, "f", at) == []
            assert list(view.versions(*fork, "k", end_ts=at)) == []
            assert list(view.blame(*fork, at=at)) == []
            assert list(view.explain(*fork, "k", at)) == []
            assert list(view.events(*fork, end_ts=at)) == []
            assert [row.key for row in view.diff(*fork, at, "f", 4)] == ["greeting"]
    (result,) = store.commit(writer.submit(system_operation(Fork("f", 1), agent="g")))
    assert result.reason == Reason.AGENT_NOT_FOUND


def test_a_fork_of_a_fork_cannot_reach_an_earlier_generation_of_an_ancestor(store, writer):
    store.commit(writer.submit(write("k", b'"root"', agent="root")))
    store.commit(writer.submit(write("k", b'"secret"')))
    store.commit(writer.submit(remove()))
    store.commit(writer.submit(system_operation(Fork("root", 1), agent="a")))
    store.commit(writer.submit(system_operation(Fork("a", 4), agent="f")))
    with store.view() as view:
        assert view.get("default", "f", "k", 2).value == b'"root"'
        assert view.lineage("default", "f", 2) == view.lineage("default", "f")
    (result,) = store.commit(writer.submit(system_operation(Fork("f", 2), agent="g")))
    assert result.reason == Reason.AGENT_NOT_FOUND
    (result,) = store.commit(writer.submit(system_operation(Fork("f", 3), agent="g")))
    assert isinstance(result, Committed)


def test_removing_a_missing_agent_is_rejected(store, writer):
    store.commit(writer.submit(write("k")))
    store.commit(writer.submit(remove()))
    for agent in ("a", "nobody"):
        (result,) = store.commit(writer.submit(remove(agent)))
        assert result.reason == Reason.AGENT_NOT_FOUND


def test_removal_ends_the_claim(store, writer):
    store.commit(writer.submit(write("k")))
    (claim,) = store.commit(writer.submit(system_operation(Lease("", "me", 5_000_000), agent="a")))
    for operation in (write("k"), remove()):
        assert store.commit(writer.submit(operation))[0].reason == Reason.STALE_OWNER
    holds_claim = expect(LEASE, Expectation.HELD, claim.commit_ts)
    assert isinstance(
        store.commit(writer.submit(remove(), preconditions=[holds_claim]))[0], Committed
    )
    assert isinstance(store.commit(writer.submit(write("k")))[0], Committed)
    assert store.store.head.claims == 0


@dataclass
class Generation:
    """One generation of an agent: its state at each commit_ts, including inherited keys."""

    past: dict
    removed_at: int
    reused_at: int = 0
    """The last removal that freed the name of an ancestor."""


def random_history(random, store, writer):
    """Commits randomly; returns all agents with their keys and values after each commit.

    A fork has its parent's history, back to the previous removal of its own name. It inherits
    nothing from other agents that had the parent's name.
    """
    states, generations = [{}], [{}]
    removed_at = {}
    for _ in range(30):
        next_state, point = deepcopy(states[-1]), random.randrange(len(states))
        agent, parent = random.choice("abc"), random.choice("abc")
        key, value = random.choice("kl"), b"%d" % len(states)
        step = random.choice(["write", "write", "delete", "remove", "fork"])
        live_generations = dict(generations[-1])
        generation = live_generations.setdefault(agent, Generation({}, removed_at.get(agent, 0)))
        if step == "write":
            operation = write(key, value, agent=agent)
            next_state.setdefault(agent, {})[key] = value
        elif step == "delete":
            operation = delete(key, agent=agent)
            next_state.setdefault(agent, {}).pop(key, None)
        elif step == "remove":
            operation = remove(agent)
            is_rejected = next_state.pop(agent, None) is None
            del live_generations[agent]
        else:
            operation = system_operation(Fork(parent, point), agent=agent)
            parent_generation = generations[point].get(parent)
            is_rejected = (
                agent in next_state
                or parent not in states[point]
                or parent_generation.reused_at > point
            )
            next_state[agent] = dict(states[point].get(parent, {}))
        (result,) = store.commit(writer.submit(operation))
        if not isinstance(result, Committed):
            assert step in ("remove", "fork")
            assert is_rejected, (result, agent, parent, point)
            continue
        assert step in ("write", "delete") or not is_rejected, (step, agent, parent, point)
        if step == "fork":
            generation.reused_at = max(parent_generation.removed_at, parent_generation.reused_at)
            for at in range(len(states)):
                if min(at, point) in parent_generation.past:
                    generation.past[at] = parent_generation.past[min(at, point)]
                    if at >= generation.removed_at:
                        states[at][agent] = dict(generation.past[at])
                        generations[at][agent] = generation
        for name, live_generation in live_generations.items():
            live_generation.past[len(states)] = dict(next_state[name])
        states.append(next_state)
        generations.append(live_generations)
        if step == "remove":
            removed_at[agent] = len(states) - 1
    return states


@pytest.mark.extended
def test_every_past_state_is_readable():
    for seed in range(150):
        store = InMemory(None)
        states = random_history(Random(seed), store, Writer())
        with store.view() as view:
            for at, agents in enumerate(states):
                for agent in "abc":
                    state = {r.key: r.value for r in view.scan("default", agent, at=at) if r}
                    assert state == agents.get(agent, {}), (seed, at, agent)
                    for key in "kl":
                        record = view.get("default", agent, key, at)
                        value = record.value if record is not None and record.kind else None
                        assert value == agents.get(agent, {}).get(key), (seed, at, agent, key)
            check_chain(view)


def fork_under_a_removed_name(store, writer):
    """Commits 1 and 2 write the earlier agent, 3 and 4 the parent; 5 removes, 6 forks."""
    store.commit(writer.submit(write("k", b'{"x":1,"old":1}')))
    store.commit(writer.submit(write("k", b'{"x":1,"old":2}')))
    store.commit(writer.submit(write("k", b'{"x":1}', agent="p")))
    store.commit(writer.submit(write("k", b'{"x":1,"y":2}', agent="p")))
    store.commit(writer.submit(remove()))
    store.commit(writer.submit(system_operation(Fork("p", 4), agent="a")))


def test_fork_under_a_removed_name_has_only_its_parents_history(store, writer):
    fork_under_a_removed_name(store, writer)
    key = "default", "a", "k"
    with store.view() as view:
        for version, commit_ts in (1, 3), (2, 4):
            assert view.get_version(*key, version).commit_ts == commit_ts
            (first, *_) = view.explain(*key, version=version)
            assert first.event.commit_ts == commit_ts
            assert first.event.values == [view.get_version(*key, version).value]
        (commit, *_) = view.explain(*key)
        assert commit.event.values == [b'{"x":1,"y":2}']
        (blame_row,) = view.blame("default", "a", fields=True)
        assert [(field.field, field.commit_ts, field.agent_id) for field in blame_row.fields] == [
            ("x", 3, "p"),
            ("y", 4, "p"),
        ]
        assert view.get_version(*key, 2, at=2).value == b'{"x":1,"old":2}'


def test_blame_ignores_writes_of_an_earlier_generation(store, writer):
    store.commit(writer.submit(write("k", b'{"x":1}')))
    store.commit(writer.submit(remove()))
    store.commit(writer.submit(write("k", b'{"x":1}')))
    with store.view() as view:
        (blame_row,) = view.blame("default", "a", fields=True)
        assert [(field.field, field.commit_ts) for field in blame_row.fields] == [("x", 3)]


def test_read_of_a_removed_key_is_explained_after_the_name_is_reused(store, writer):
    store.commit(writer.submit(write("k"), write("k", agent="p")))
    store.commit(writer.submit(remove()))
    with store.view() as view:
        precondition = expect("k", Expectation.VERSION, view.get("default", "a", "k").version)
    store.commit(writer.submit(write("k", agent="reader"), preconditions=[precondition]))
    store.commit(writer.submit(system_operation(Fork("p", 1), agent="a")))
    with store.view() as view:
        (first, *_) = view.explain("default", "reader", "k")
        assert [(read.agent_id, read.commit_ts) for read in first.reads] == [("a", 2)]


def test_events_up_to_a_point_belong_to_the_generation_at_that_point(store, writer):
    fork_under_a_removed_name(store, writer)
    store.commit(writer.submit(remove()))
    store.commit(writer.submit(write("k")))

    def events(*bounds, **options):
        events = view.events("default", "a", *bounds, **options)
        return [event.commit_ts for event in events if event]

    with store.view() as view:
        assert events(1, 2) == [1, 2]
        assert events(1, 5) == [3, 4]
        assert events(1, 6) == [3, 4, 6]
        assert events(1, 7) == [3, 4, 6, 7]
        assert events() == [8]
        assert events(2, follows=True) == [2, 5, 6, 7, 8]
        assert events(2, 6, follows=True) == [2, 5, 6]


def state_from(events, view, state):
    """The state of an agent as a watcher would rebuild it from these events."""
    for event in events:
        for row, value in zip(event.rows, event.values, strict=True):
            if row.key == REMOVED:
                state = {}
            elif row.key == FORK:
                fork = decode_system_record(row.agent_id, row.key, row.kind, value)
                inherited = view.scan("default", fork.parent_id, at=fork.commit_ts)
                state = {record.key: record.value for record in inherited if record}
            elif row.kind:
                state[row.key] = value
            else:
                state.pop(row.key, None)
    return state


def test_events_versions_and_explanations_match_the_state_across_generations():
    for seed in range(12):
        store = InMemory(None)
        states = random_history(Random(seed), store, Writer())
        with store.view() as view:
            for at, agent in product(range(1, len(states)), "abc"):
                if agent not in states[at]:
                    continue
                later_events = [
                    event for event in view.events("default", agent, at + 1, follows=True) if event
                ]
                earlier_events = [
                    event for event in view.events("default", agent, end_ts=at) if event
                ]
                assert list(view.activity.counts("default", agent, [at])) == [len(earlier_events)]
                assert (
                    view.activity.commit_range("default", agent, at)[1]
                    == earlier_events[-1].commit_ts
                )
                final_state = states[-1].get(agent, {})
                assert state_from(later_events, view, dict(states[at][agent])) == final_state, (
                    seed,
                    at,
                    agent,
                )
                for key, value in states[at][agent].items():
                    record = view.get("default", agent, key, at)
                    *_, last = view.versions("default", agent, key, end_ts=at)
                    assert last.record == record
                    assert view.get_version("default", agent, key, record.version, at) == record
                    (commit, *_) = view.explain("default", agent, key, at)
                    assert value in commit.event.values, (seed, at, agent)
