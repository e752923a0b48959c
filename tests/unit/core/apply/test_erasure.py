"""While an erasure is in progress, only the commits that may use its keys have to wait."""

from random import Random

import pytest
from msgspec import structs
from statehouse_server.core import codec, limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, agent_key
from statehouse_server.core.model import Committed, Expectation, Rejected
from statehouse_server.core.system_records import Erasure, Fork, Label, Removal

from tests.helpers.chain import check_chain
from tests.helpers.selection import extended
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    Writer,
    add,
    append,
    create,
    delete,
    entry_body,
    expect,
    read_range,
    system_operation,
    version_is,
    write,
)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(limits, "ERASURE_ROWS_MAX", 2)


def apply(store, *submissions):
    """Applies an entry that carries a step if a leader's would. Returns its results."""
    return store.apply(entry_body(*submissions, erases=store.head.erasures > 0))[0]


def finish_erasures(store):
    while store.head.erasures:
        apply(store)


def must_wait(result):
    return isinstance(result, Rejected) and result.reason == Reason.OVERLOADED


@pytest.fixture
def submit():
    return Writer().submit


@pytest.fixture
def store(submit):
    """Ann and Ben share the agent "a", which has the fork "f"."""
    store = MemoryStore()
    apply(store, submit(write("ben/k"), *(write(f"ann/{n}", b'"secret"') for n in range(20))))
    apply(store, submit(system_operation(Fork("a", 1), agent="f")))
    return store


ERASE_ANN = system_operation(Erasure(prefix="ann/"))


@pytest.mark.parametrize("agent", ["a", "f"])
def test_another_customer_is_served_during_an_erasure(store, submit, agent):
    results = apply(store, submit(ERASE_ANN), submit(write("ben/new", agent=agent)))
    conditions = {
        "preconditions": [version_is("ben/k", 1, agent=agent)],
        "ranges": [read_range("ben/", commit_ts=store.head.commit_ts, agent=agent)],
    }
    results += apply(store, submit(write("ben/k", b"2", agent=agent), **conditions))
    results += apply(store, submit(append("ben/log/", agent=agent), write("ann", agent=agent)))
    assert [type(result) for result in results] == [Committed] * 4
    assert store.head.erasures
    with store.view() as view:
        assert view.get("default", agent, "ben/k").value == b"2"
        assert len(list(view.keys("default", agent, "ben/"))) == 3
        assert len(list(filter(None, view.recent_keys("default", agent, "ben/", None, 4)))) == 3
        with pytest.raises(RequestError, match="being erased"):
            view.get("default", agent, "ann/9")

    finish_erasures(store)
    assert not any(b"secret" in row for row in store.rows.tables[Table.RECORDS].values())
    with store.view() as view:
        check_chain(view)
        assert not any(view.keys("default", agent, "ann/"))


@pytest.mark.parametrize("agent", ["a", "f"])
def test_whatever_may_use_an_erased_key_waits(store, submit, agent):
    names, other = {"agent": agent}, write("ben/k", agent=agent)
    attempts = [
        submit(other, write("ann/new", **names)),
        submit(delete("ann/9", **names)),
        submit(append("ann/log/", **names)),
        submit(append("ann", **names)),
        submit(other, preconditions=[version_is("ann/9", 1, **names)]),
        submit(other, preconditions=[expect("", Expectation.UNCHANGED_SINCE, 3, **names)]),
        submit(other, ranges=[read_range("a", commit_ts=3, **names)]),
        submit(other, ranges=[read_range("ann/9", commit_ts=3, **names)]),
        submit(system_operation(Label("label", 1), **names)),
        submit(system_operation(Erasure(prefix="ben/"), **names)),
        submit(system_operation(Removal(), **names)),
    ]
    _, *in_the_same_entry = apply(store, submit(ERASE_ANN), *attempts)
    in_a_later_entry = apply(store, *attempts)
    assert all(map(must_wait, [*in_the_same_entry, *in_a_later_entry]))


def test_at_the_level_of_0_4_0_every_write_to_the_agent_waits(store, submit):
    store.head = structs.replace(store.head, level=2)
    entry = entry_body(submit(ERASE_ANN), submit(write("ben/k")), submit(write("k", agent="f")))
    _, *results = store.apply(structs.replace(entry, level=2))[0]
    assert [must_wait(result) for result in results] == [True, True]


KEYS = ["ann", "ann/", "ann/1", "ann/2", "ben/", "ben/1", "ben/2"]


def random_system_commit(random, submit, commit_ts):
    agent = random.choice("aafg")
    scope = random.choice([{"prefix": "ann/"}, {"prefix": "ben/"}, {"key": "ann/1"}, {}])
    erasure = Erasure(**scope, before=random.choice([0, 0, commit_ts]))
    fork = Fork(random.choice("af"), max(1, commit_ts - random.randrange(3)))
    record = random.choice([erasure, erasure, erasure, fork, fork, Removal()])
    return submit(system_operation(record, agent=agent))


def random_write(random, submit, commit_ts):
    agent, key = random.choice("aaafg"), random.choice(KEYS)
    operation = random.choice([write, write, delete, create, append])(key, agent=agent)
    if random.random() < 0.1:
        operation = add(key, 1, agent=agent)
    other_key = random.choice(KEYS)
    condition = expect(other_key, Expectation.UNCHANGED_SINCE, commit_ts // 2, agent=agent)
    return submit(operation, preconditions=[condition] if random.random() < 0.2 else [])


def agent_of(submission):
    transaction = codec.decode_transaction(codec.decode_submission(submission).transaction)
    return agent_key("default", transaction.operations[0].agent_id)


@pytest.mark.parametrize("seed", [0, *extended(range(1, 8))])
def test_commits_between_the_steps_have_the_same_effect_as_after_them(seed):
    random, submit = Random(seed), Writer().submit
    interleaved, serial = MemoryStore(), MemoryStore()
    log, commits_between_steps = [], 0

    def append_entry(*submissions):
        # A leader builds some entries before it has applied the erasure.
        has_step = interleaved.head.erasures > 0 and random.random() < 0.7
        log.append(entry_body(*submissions, erases=has_step))
        return interleaved.apply(log[-1])[0]

    for _ in range(300):
        if random.random() < 0.2:
            while interleaved.head.erasures:
                append_entry()
            submission = random_system_commit(random, submit, serial.head.commit_ts)
        else:
            submission = random_write(random, submit, serial.head.commit_ts)
        (expected,) = apply(serial, submission)
        finish_erasures(serial)
        while True:
            was_erasing = interleaved.rows.get(Table.ERASURES, agent_of(submission)) is not None
            (result,) = append_entry(submission)
            if not must_wait(result):
                break
        assert result == expected
        commits_between_steps += was_erasing and isinstance(result, Committed)
    assert commits_between_steps

    replica = MemoryStore()
    replica.apply(*log)  # In batches that are as large as possible.
    assert replica.rows.tables == interleaved.rows.tables
    finish_erasures(interleaved)
    for table in (Table.EVENTS, Table.RECORDS, Table.LATEST, Table.LIVE, Table.AGENT_EVENTS):
        assert interleaved.rows.tables[table] == serial.rows.tables[table], table
