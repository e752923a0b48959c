"""What happens at each budget, and the costs that `test_bounded_work.py` cannot see.

Those are computation without reads, earlier feature levels, and memory.
"""

from random import Random

import pytest
from msgspec import structs
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits
from statehouse_server.core.apply import actions, ranges
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.retention.policy import RetentionPolicy
from statehouse_server.core.apply.retention.watermarks import sweep_of
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.feature_levels import APPEND_ORDER_LEVEL, BOUNDED_WORK_LEVEL
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed, Expectation, Kind
from statehouse_server.core.system_records import Erasure, Fork, Label, Removal, Rule
from statehouse_server.rpc.services import queries
from statehouse_server.rpc.services.events import EventScope
from statehouse_server.storage.mvcc import tombstones

from tests.bounded_work.histories import HOUR_US, KEYS, many_keys
from tests.helpers.work import lines_executed
from tests.oracle.memory_store import EngineView, MemoryStore
from tests.oracle.writing import (
    START_US,
    Writer,
    append,
    delete,
    entry_body,
    expect,
    read_range,
    submission,
    system_operation,
    transaction,
    write,
)
from tests.unit.core.apply.batch_splits import splits
from tests.unit.storage.row_counting import CountedRows, counting_view

EARLIER_LEVEL = BOUNDED_WORK_LEVEL - 1


class Store(MemoryStore):
    def __init__(self, level=BOUNDED_WORK_LEVEL):
        super().__init__()
        self.level = level
        self.now_us = START_US
        self.writer = Writer()

    def entry(self, *submissions, **steps):
        body = entry_body(*submissions, at_us=self.now_us, **steps)
        return self.apply(structs.replace(body, level=self.level))[0]

    def commit(self, *operations, **options):
        return self.entry(self.writer.submit(*operations, born_at=self.head.commit_ts, **options))[
            0
        ]

    def change(self, record, agent="a"):
        return self.commit(system_operation(record, agent=agent))

    def trim(self):
        self.now_us += 2 * HOUR_US
        self.change(Rule(versions=1))
        for _ in range(1000):
            self.entry(trims=True)
            if sweep_of(self.rows).ended_at_us:
                return
        raise AssertionError("the sweep does not end")


def lines_of(function):
    return lines_executed(function, limit=5_000_000)[0]


# -- Retention and erasure


def write_random_pins(store, random):
    """Some of these commits are rejected, such as the deletion of a label that is not set."""
    for _ in range(60):
        agent, fork = random.choice("aaabc"), random.choice("bcdefg")
        point = max(1, store.head.commit_ts - random.randrange(8))
        match random.randrange(6):
            case 0 | 1:
                store.commit(write(random.choice(KEYS), agent=agent))
            case 2:
                store.change(Label(random.choice("xyz"), point), agent)
            case 3:
                store.change(Label(random.choice("xyz"), 0), agent)
            case 4:
                store.change(Fork(agent, point), fork)
            case 5:
                store.change(Removal(), fork)


@pytest.mark.parametrize("seed", range(8))
def test_steps_with_the_smallest_budget_trim_what_steps_without_one_do(seed, monkeypatch):
    outcomes = []
    for level, budget in ((EARLIER_LEVEL, 10**6), (BOUNDED_WORK_LEVEL, 1)):
        monkeypatch.setattr(limits, "TRIMMED_PINS_MAX", budget)
        store, random = Store(EARLIER_LEVEL), Random(seed)
        write_random_pins(store, random)
        store.level = level
        write_random_pins(store, random)
        *_, preview = store.view().retention.preview("default", Rule(versions=1), START_US + 1)
        store.trim()
        assert preview.versions
        assert preview.pinned
        outcomes.append((preview, store.rows.tables[Table.RECORDS]))
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("level_of_the_fork", [EARLIER_LEVEL, BOUNDED_WORK_LEVEL])
def test_a_deleted_label_pins_until_the_fork_that_inherited_it_is_removed(
    level_of_the_fork, monkeypatch
):
    monkeypatch.setattr(limits, "TRIMMED_PINS_MAX", 2)
    store = Store(level_of_the_fork)
    store.commit(write("k", b'"labelled"'))
    store.trim()
    store.change(Label("inherited", 1))
    store.commit(write("k"))
    for name in many_keys(10):
        store.change(Label(name, store.head.commit_ts))
    store.change(Fork("a", store.head.commit_ts), "fork")
    store.change(Label("inherited", 0))
    store.level = BOUNDED_WORK_LEVEL
    store.trim()
    assert store.view().get("default", "fork", "k", 1).value == b'"labelled"'

    store.change(Removal(), "fork")
    store.trim()
    with pytest.raises(RequestError, match="no longer kept"):
        store.view().get("default", "a", "k", 1)
    assert store.change(Label("too late", 1)).reason == Reason.TRIMMED


def test_before_the_level_rises_a_step_examines_each_deleted_label_once():
    def work(label_count):
        store = Store(EARLIER_LEVEL)
        store.commit(*map(write, many_keys(32)))
        for name in many_keys(label_count):
            store.change(Label(name, store.head.commit_ts))
        for name in many_keys(label_count):
            store.change(Label(name, 0))
        store.commit(*map(write, many_keys(32)))
        return lines_of(store.trim)

    assert work(60) - work(20) < 40 * 1500


@pytest.mark.parametrize(("level", "steps"), [(EARLIER_LEVEL, 1), (BOUNDED_WORK_LEVEL, 3)])
def test_large_values_are_erased_in_more_steps(level, steps, monkeypatch):
    monkeypatch.setattr(limits, "STEP_BYTES_MAX", 2000)
    store = Store(level)
    store.commit(*[write(key, bytes(1000), kind=Kind.BYTES) for key in many_keys(5)])
    store.change(Erasure(prefix="many/"))
    for _ in range(steps):
        assert store.head.erasures
        store.entry(erases=True)
    assert not store.head.erasures
    assert all(store.view().get("default", "a", key, 1).erased for key in many_keys(5))


@pytest.mark.parametrize("deleted_count", [1, 40])
def test_rules_are_sought_among_live_keys_only_after_many_deleted_rules(deleted_count):
    """Such a seek ends in the next agent, where RocksDB steps over every recently deleted key."""
    store = Store()
    for prefix in many_keys(deleted_count):
        store.change(Rule(key_prefix=prefix, versions=1))
        store.change(Rule(key_prefix=prefix, deleted=True))
    store.change(Rule(key_prefix="z", versions=5))
    rows = CountedRows(store.rows)
    policy = RetentionPolicy(rows, Commits(EngineView(rows, store.head)), START_US)
    assert policy.rules("default") == [Rule(key_prefix="z", versions=5)]
    assert bool(rows.count[Table.LIVE]) == (deleted_count > 1)


# -- Range checks


def test_range_check_over_its_budget_is_a_conflict_that_reading_again_resolves(monkeypatch):
    monkeypatch.setattr(limits, "RANGE_BYTES_MAX", 4000)
    for level in (EARLIER_LEVEL, BOUNDED_WORK_LEVEL):
        store = Store(level)
        store.commit(*map(write, many_keys(100)))
        result = store.commit(write("k"), ranges=[read_range("other/")])
        assert isinstance(result, Committed) == (level == EARLIER_LEVEL)
    assert result.reason == Reason.CONFLICT
    assert "range_bytes_max" in result.message
    assert isinstance(store.commit(write("k"), ranges=[read_range("", commit_ts=1)]), Committed)


def test_transactions_of_a_log_entry_share_a_budget_and_pay_once_per_agent(monkeypatch):
    monkeypatch.setattr(limits, "ENTRY_RANGE_BYTES_MAX", 10_000)
    store = Store()
    for agent in "ab":
        store.commit(*[write(key, agent=agent) for key in many_keys(100)])
    checks = [
        store.writer.submit(write("k", agent="c"), ranges=[read_range("x", agent=agent)])
        for agent in "abad"
    ]
    assert [isinstance(result, Committed) for result in store.entry(*checks)] == [
        True,
        False,
        True,
        True,
    ]


@pytest.mark.parametrize("seed", range(4))
def test_range_budgets_do_not_depend_on_batches(seed, monkeypatch):
    monkeypatch.setattr(limits, "RANGE_BYTES_MAX", 2000)
    monkeypatch.setattr(limits, "ENTRY_RANGE_BYTES_MAX", 3000)
    random, writer = Random(seed), Writer()

    def commit(number):
        reads = [
            read_range("x", agent=agent, commit_ts=random.randint(0, 3 * number))
            for agent in random.choices("abc", k=2)
        ]
        return writer.submit(write("k", agent=random.choice("abc")), ranges=reads)

    entries = [entry_body(*[commit(number) for _ in range(6)]) for number in range(5)]
    expected = MemoryStore().apply(*entries)
    assert "range too busy" in repr(expected)
    for batches in splits(len(entries)):
        store = MemoryStore()
        results = [result for start, end in batches for result in store.apply(*entries[start:end])]
        assert results == expected


def test_range_checks_find_every_write_across_blocks(monkeypatch):
    monkeypatch.setattr(ranges, "_BLOCK_KEYS_MAX", 4)
    store, random = Store(), Random(1)
    written = [f"{random.randrange(200):03}" for _ in range(100)]
    for key in written:
        store.commit(write(key))
    reads = [
        read_range(f"{random.randrange(20):02}", commit_ts=random.randrange(100))
        for _ in range(300)
    ]
    results = store.entry(
        *[store.writer.submit(write("k", agent="b"), ranges=[read]) for read in reads]
    )
    for read, result in zip(reads, results, strict=True):
        has_changed = any(key.startswith(read.prefix) for key in written[read.commit_ts :])
        assert isinstance(result, Committed) != has_changed


def test_a_range_check_does_not_visit_the_keys_that_an_older_read_has_loaded():
    store = Store()
    for prefix in "abcd":
        store.commit(*[write(prefix + key) for key in many_keys(1000)])
    store.change(Label("later", 1))

    def work(count):
        reads = [read_range("other/"), *[read_range("", commit_ts=4)] * count]
        return lines_of(lambda: store.commit(write("k", agent="b"), ranges=reads))

    assert work(11) - work(1) < 10 * 4000


# -- Other commits


def appended_keys(count, commit_ts):
    return [f"log/{commit_ts:016}-{number:04}" for number in range(count)]


def test_appends_pass_over_each_existing_key_once():
    store, keys = Store(APPEND_ORDER_LEVEL - 1), appended_keys(400, commit_ts=2)
    store.commit(*map(write, keys[:200]))
    result = store.commit(*[append("log/")] * 200)
    assert [outcome.key for outcome in result.results] == keys[200:]


def test_an_append_takes_a_key_that_its_transaction_has_freed():
    store, keys = Store(APPEND_ORDER_LEVEL - 1), appended_keys(6, commit_ts=2)
    store.commit(*map(write, keys[:5]))
    result = store.commit(append("log/"), delete(keys[3]), append("log/"))
    assert [outcome.key for outcome in result.results] == [keys[5], keys[3]]


def test_rejections_of_the_earlier_level_keep_their_text_because_replicas_store_it(monkeypatch):
    monkeypatch.setattr(limits, "RANGE_EVENTS_MAX", 0)
    monkeypatch.setattr(actions, "_APPENDS_PER_COMMIT_MAX", 2)
    store = Store(EARLIER_LEVEL)
    store.commit(*map(write, appended_keys(2, commit_ts=2)))
    assert store.commit(append("log/")).message == (
        "all keys of agent 'a' with prefix log/0000000000000002 exist; retry the append; "
        "nothing was written"
    )
    assert store.commit(write("k"), ranges=[read_range("x")]).message == (
        "range too busy: since the keys of agent 'a' with prefix 'x' were read, it had more "
        "commits than are retained or can be checked (range_events_max = 0); nothing was written: "
        "read again and retry"
    )


def test_conditions_on_agents_do_not_search_the_rows_of_their_batch():
    def work(condition_count):
        store = Store()
        conditions = [expect("", Expectation.UNCHANGED_SINCE, agent="b")] * condition_count
        load = store.writer.submit(*map(write, many_keys(1000)))
        check = store.writer.submit(write("k"), preconditions=conditions)
        return lines_of(lambda: store.entry(load, check))

    assert work(101) - work(1) < 100 * 200


@pytest.mark.parametrize("seed", range(4))
def test_commits_in_any_order_run_once_while_the_level_rises_and_their_results_expire(seed):
    store, random, first_results = Store(EARLIER_LEVEL), Random(seed), {}
    for number in range(60):
        store.level = EARLIER_LEVEL if number < 15 else BOUNDED_WORK_LEVEL
        sequences = [random.randint(1, 10 + 3 * number) for _ in range(4)]
        attempts = [submission(transaction(write("k"), client=2, sequence=n)) for n in sequences]
        for sequence, result in zip(sequences, store.entry(*attempts), strict=True):
            assert result == first_results.setdefault(sequence, result)
    assert store.head.commit_ts == len(first_results)

    store.trim()
    assert store.count(Table.RESULTS) == store.count(Table.SESSIONS) == 1  # Those of the rule.
    assert {result.reason for result in store.entry(*attempts)} == {Reason.OP_ID_EXPIRED}


# -- Replays


def test_replaced_values_beyond_a_message_are_not_loaded_but_their_previews_are(monkeypatch):
    monkeypatch.setattr(limits, "STREAM_MESSAGE_BYTES_MAX", 2500)
    store = Store()
    store.commit(*[write(key, bytes(1000), kind=Kind.BYTES) for key in many_keys(20)])
    store.commit(*map(delete, many_keys(20)))
    with pytest.raises(RequestError, match="replay it with preview_bytes") as refusal:
        list(EventScope(with_before=True).events(store.view(), 2, 2, 1))
    assert (refusal.value.reason, refusal.value.limit.actual) == (Reason.TOO_LARGE, 3000)

    previews = EventScope(with_before=True, preview_bytes=10)
    (event,) = filter(None, previews.events(store.view(), 2, 2, 1))
    assert [record.value for record in event.context.before] == [bytes(10)] * 20


# -- Scans


def test_a_scan_of_the_past_does_not_decode_a_later_bulk_load_to_skip_deleted_keys(monkeypatch):
    monkeypatch.setattr(tombstones, "_LATER_EVENTS_MAX", 16)
    store = Store()
    store.commit(*map(delete, many_keys(20)))
    for _ in range(12):
        store.commit(*[write("later")] * 400)
    rows, view = counting_view(store)
    assert not any(view.keys("default", "a", "many/", at=1))
    assert rows.count[Table.EVENTS] <= 2


def test_a_read_of_many_prefixes_pauses_after_each_even_without_results():
    query = state_pb2.Query(namespace="default", agent_id="a", prefix="absent/")
    assert list(queries.results(Store().view(), [query] * 3, [0] * 3)) == [None] * 3
