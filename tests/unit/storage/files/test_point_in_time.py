"""Point-in-time recovery reproduces the earlier state row by row."""

import shutil
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core import codec, limits, system_records
from statehouse_server.core.access import Token, User
from statehouse_server.core.apply.retention.watermarks import (
    EVERYTHING,
    TrimWatermark,
    watermark_of,
)
from statehouse_server.core.apply.timers import ENDED, decode_ttl
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.core.generations import decode_agent
from statehouse_server.core.keys import (
    META_STATE,
    Table,
    agent_key,
    agent_of,
    latest_key,
    names,
    u64,
)
from statehouse_server.core.model import Action, Expiration, Metadata, Submission
from statehouse_server.recovery import commits
from statehouse_server.storage.database import Database
from statehouse_server.storage.files.point_in_time import restart_ttls, rewind
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreOpenError

from tests.helpers.chain import check_chain
from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import (
    START_US,
    Writer,
    add,
    create,
    delete,
    entry_body,
    system_operation,
    write,
)
from tests.unit.storage.timed_history import History

SECOND_US = 1_000_000
DAY_US = 86_400 * SECOND_US
SEEDS = (*range(6), 125)
"""In the last seed, a removal deletes a value that has a TTL."""
EXACT_TABLES = (
    *(Table.EVENTS, Table.RECORDS, Table.LATEST, Table.AGENT_EVENTS, Table.TIMES, Table.AGENTS),
    *(Table.NAMESPACES, Table.FORKS, Table.RUNS, Table.CAUSES, Table.LIVE, Table.GENERATIONS),
)


def random_operation(random, commit_ts):
    """A random operation, often a rejected one, covering every kind with its own tables."""
    agent, key = random.choice("abc"), random.choice(["k", "l", "m/1"])
    kinds = [
        lambda: write(key, b"%d" % random.randrange(9), agent=agent),
        lambda: write(key, b"1", agent=agent, ttl_us=random.randrange(1, 9) * SECOND_US),
        lambda: replace(write("log/", agent=agent), action=Action.APPEND.value),
        lambda: delete(key, agent=agent),
        lambda: system_operation(
            system_records.Label("l", random.randrange(1, commit_ts + 2)), agent=agent
        ),
        lambda: system_operation(
            system_records.Fork(random.choice("abc"), random.randrange(commit_ts + 1)), agent=agent
        ),
        lambda: system_operation(
            system_records.Lease(random.choice(["", "x"]), "me", SECOND_US), agent=agent
        ),
        lambda: system_operation(system_records.Removal(), agent=agent),
    ]
    return random.choices(kinds, (8, 3, 2, 3, 1, 2, 2, 1))[0]()


def due_expirations(view, random):
    """The expirations that a leader may propose: some leases, and all values that are due."""
    expirations = [
        Expiration(key, lease.renewed_at)
        for key, lease in view.timers.leases()
        if random.random() < 0.3
    ]
    return codec.encode_submission(
        Submission(0, 0, b"", expirations=(*expirations, *view.timers.expiries()))
    )


def rows(database):
    """The tables that must be restored exactly, with only the timers that are still valid."""
    tables = {table: dict(database.forward(table, b"", b"")) for table in EXACT_TABLES}
    latest = {key: codec.decode_latest(row)[1] for key, row in tables[Table.LATEST].items()}
    removed_at = {
        agent: decode_agent(row).removed_at for agent, row in tables[Table.AGENTS].items()
    }

    def is_alive(key):
        return latest.get(key, 0) > removed_at[agent_key(*names(key)[:2])]

    leases = database.forward(Table.LEASES, b"", b"")
    tables[Table.LEASES] = {key for key, _ in leases if is_alive(key)}
    expiries = [(key, key[8:], row) for key, row in database.forward(Table.EXPIRIES, b"", b"")]
    tables[Table.EXPIRIES] = {
        row_key for row_key, key, row in expiries if is_alive(key) and u64(latest[key]) == row
    }
    ttl_rows = database.forward(Table.TTLS, b"", b"")
    ttls = [(key, decode_ttl(row)) for key, row in ttl_rows if row != ENDED]
    tables[Table.TTLS] = {
        key: ttl for key, ttl in ttls if is_alive(key) and latest[key] == ttl.commit_ts
    }
    pins = [
        (row_key, row_key[len(agent_of(row_key)) + 8 :], row)
        for row_key, row in database.forward(Table.PINS, b"", b"")
    ]
    tables[Table.PINS] = {
        row_key for row_key, key, row in pins if is_alive(key) and u64(latest[key]) == row
    }
    return tables


def test_rewind_reproduces_the_earlier_rows(tmp_path):
    for seed in SEEDS:
        directory = tmp_path / f"seed-{seed}"
        states = make_history(directory, Random(seed))
        (database_dir,) = (directory / "state").glob("db-*")
        for commit_ts in Random(seed).sample(sorted(states.keys() - {0}), 3):
            copy = directory / str(commit_ts)
            shutil.copytree(database_dir, copy)
            rewind(copy, commit_ts)
            check(copy, *states[commit_ts])


def test_a_restore_restarts_every_ttl(tmp_path):
    store = StateStore(tmp_path / "state", now_us=lambda: START_US)
    commits.append(store, Writer().submit(write("k", ttl_us=5 * SECOND_US)))
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    restart_ttls(database_dir, START_US + DAY_US)

    for age_s, is_expired in ((4, False), (5, True)):
        time_us = START_US + DAY_US + age_s * SECOND_US
        with closing(StateStore(tmp_path / "state", now_us=partial(int, time_us))) as store:
            with store.view() as view:
                expirations = due_expirations(view, Random(0))
            [result] = commits.append(store, expirations)
        assert bool(result.versions) == is_expired


def make_history(directory, random):
    """Applies a random log; returns the head and rows at each commit."""
    writer, time_us = Writer(), START_US
    store = StateStore(directory / "state", now_us=lambda: time_us)
    states = {}
    for index in range(1, 90):
        time_us += random.choice((0, 0, 1, SECOND_US))
        last_commit_ts = store.head.commit_ts
        causes = (
            (random.randrange(1, last_commit_ts + 1),)
            if last_commit_ts and random.random() < 0.3
            else ()
        )
        metadata = Metadata(run_id=random.choice(["", "r1"]), caused_by=causes)
        commands = [
            writer.submit(random_operation(random, last_commit_ts), metadata=metadata)
            for _ in range(random.randrange(1, 4))
        ]
        if random.random() < 0.2:
            with store.view() as view:
                commands = [due_expirations(view, random)]
        store.apply([Entry(index, 1, store.build_payload(commands))], Position(index, 1), None)
        states[store.head.commit_ts] = store.head, rows(store._database)
    store.close()
    return states


def check(copy, head, expected_state):
    """Asserts that a rewound database has this head and these rows."""
    database = Database(copy)
    actual_rows, state = rows(database), codec.decode_state(database.get(Table.META, META_STATE))
    database.release()
    for table, expected in expected_state.items():
        assert actual_rows[table] == expected, (copy, table)
    for name in ("commit_ts", "committed_at_us", "chain_hash", "claims"):
        assert getattr(state.head, name) == getattr(head, name), (copy, name)


def test_a_counter_that_kept_its_expiry_still_has_a_ttl_after_a_rewind(tmp_path):
    writer, store = Writer(), OnRocksDB(tmp_path)
    for operation in (add("n", 1, ttl_us=5 * SECOND_US), add("n", 1), write("n")):
        store.commit(writer.submit(operation))
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    rewind(database_dir, 2)
    database = Database(database_dir)
    (ttl,) = [decode_ttl(row) for _, row in database.forward(Table.TTLS, b"", b"")]
    database.release()
    assert (ttl.commit_ts, ttl.ttl_us) == (2, 5 * SECOND_US)


def test_ttls_and_skipped_writes_are_restored(tmp_path):
    """The last write of a transaction to a key sets its TTL, and a skipped create sets none."""
    writer, run = Writer(), Metadata(run_id="r")
    ttl_overwritten = write("k", ttl_us=SECOND_US), write("k")
    transactions = (
        writer.submit(*ttl_overwritten),
        writer.submit(write("k")),
        writer.submit(create("k"), metadata=run),
    )
    store = StateStore(tmp_path / "state", now_us=lambda: START_US)
    states = {}
    for index, operation in enumerate(transactions, 1):
        store.apply([Entry(index, 1, store.build_payload([operation]))], Position(index, 1), None)
        states[index] = store.head, rows(store._database)
    assert store.head.commit_ts == len(transactions)
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    for commit_ts in (2, 1):
        rewind(database_dir, commit_ts)
        check(database_dir, *states[commit_ts])


def test_moved_label_pins_its_earlier_point_again(tmp_path):
    writer, label = Writer(), system_operation(system_records.Label("l", 1))
    store = StateStore(tmp_path / "state", now_us=lambda: START_US)
    states = {}
    for index, operation in enumerate((write("k"), label, label), 1):
        store.apply(
            [Entry(index, 1, store.build_payload([writer.submit(operation)]))],
            Position(index, 1),
            None,
        )
        states[index] = store.head, rows(store._database)
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    rewind(database_dir, 2)
    check(database_dir, *states[2])


def test_erasures_that_are_rolled_back_are_returned(tmp_path):
    writer = Writer()
    store = StateStore(tmp_path / "state", now_us=lambda: START_US)
    erasure = system_operation(system_records.Erasure("k"))
    for index, operation in enumerate((write("k"), write("l"), erasure, write("l"), write("l")), 1):
        store.apply(
            [Entry(index, 1, store.build_payload([writer.submit(operation)]))],
            Position(index, 1),
            None,
        )
    assert store.head.erased[0] == 3
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    assert rewind(database_dir, 4).erasures == []
    assert [erasure.commit_ts for erasure in rewind(database_dir, 2).erasures] == [3]


def test_retention_rules_are_rolled_back(tmp_path):
    """Including the rule count, which the node checks before it trims."""
    writer, rule = Writer(), system_records.Rule("", "k", versions=1)
    store = StateStore(tmp_path / "state", now_us=lambda: START_US)
    rules = rule, system_records.Rule("b", versions=1), replace(rule, versions=0, deleted=True)
    for index, operation in enumerate((write("k"), *map(system_operation, rules)), 1):
        store.apply(
            [Entry(index, 1, store.build_payload([writer.submit(operation)]))],
            Position(index, 1),
            None,
        )
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    for commit_ts, expected in ((4, 1), (3, 2), (2, 1), (1, 0)):
        assert rewind(database_dir, commit_ts).rules == []
        database = Database(database_dir)
        state = codec.decode_state(database.get(Table.META, META_STATE))
        database.release()
        assert state.head.rules == expected


def test_commits_that_wrote_nothing_may_be_trimmed(tmp_path):
    store, writer = OnRocksDB(tmp_path), Writer()
    operations = (
        system_operation(system_records.Rule(versions=1)),
        write("k"),
        create("k"),
        create("k"),
        write("l"),
    )
    for number, operation in enumerate(operations):
        store.commit(writer.submit(operation), at_us=START_US + number * SECOND_US)
    later_us = START_US + 2 * limits.DEDUP_WINDOW_US
    store.commit(writer.submit(write("m")), at_us=later_us)
    store.apply(entry_body(at_us=later_us, trims=True))
    with store.view() as view:
        assert [event.commit_ts for event in view.events() if event] == [1, 2, 5, 6]
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    for number, at in enumerate((5, 4, datetime.fromtimestamp(START_US / 1e6 + 2.5, UTC))):
        copy = tmp_path / str(number)
        shutil.copytree(database_dir, copy)
        rewind(copy, at)
        database = Database(copy)
        head = codec.decode_state(database.get(Table.META, META_STATE)).head
        database.release()
        assert head.commit_ts == (5 if at == 5 else 2)


def test_admins_are_rolled_back(tmp_path):
    writer, token = Writer(), Token("t", "a" * 64)
    store = StateStore(tmp_path / "state", now_us=lambda: START_US)
    users = User("root", ("admin",), (token,)), User("ada", ("admin",)), User("ada", deleted=True)
    for index, operation in enumerate((write("k"), *map(system_operation, users)), 1):
        payload = store.build_payload([writer.submit(operation)], FEATURE_LEVEL)
        store.apply([Entry(index, 1, payload)], Position(index, 1), None)
    assert store.head.access == (4, 1, 1)
    store.close()
    (database_dir,) = (tmp_path / "state").glob("db-*")
    for commit_ts, expected in ((3, (3, 2, 1)), (2, (2, 1, 1)), (1, (0, 0, 0))):
        rewind(database_dir, commit_ts)
        database = Database(database_dir)
        state = codec.decode_state(database.get(Table.META, META_STATE))
        database.release()
        assert state.head.access == expected


# -- Trimmed history

TRIMMED_SEEDS = range(2)


def sweep(store, time_us):
    """Runs enough trim steps to pass over a short history several times."""
    for _ in range(4):
        store.apply(entry_body(at_us=time_us, trims=True))


def visible_state(store):
    """The state that clients can read at the last commit, and the pending expirations."""
    with store.view() as view:
        agents = [agent.agent_id for agent in view.agents("default") if agent]
        state = {name: [row for row in view.scan("default", name) if row] for name in agents}
        keys = [view.get("default", name, key) for name in "abc" for key in ("k", "l", "m/1")]
        faults = [row.fault for row in view.verify() if row and row.fault]
    tables = rows(store._database)
    compared_tables = (Table.AGENTS, Table.GENERATIONS, Table.FORKS, Table.LEASES, Table.EXPIRIES)
    head = store.head.chain_hash, store.head.claims
    return state, keys, faults, head, {table: tables[table] for table in compared_tables}


def make_trimmed_history(directory, random):
    """Applies a random log with retention; returns what was visible at each commit."""
    store, time_us = OnRocksDB(directory), START_US
    store.commit(Writer().submit(system_operation(system_records.Rule(versions=1))))
    expected = {}
    for client in range(2, 70):
        last_commit_ts = store.store.head.commit_ts
        agent = random.choice("abc")
        removal, erasure = (
            system_operation(system_records.Removal(), agent=agent),
            system_operation(system_records.Erasure(), agent=agent),
        )
        choices = [
            [random_operation(random, last_commit_ts)],
            [create("k", agent=agent)],
            [removal],
            [system_operation(system_records.Erasure("k"), agent=agent)],
            [erasure, removal],
        ]
        # Erase less late in the history, so that some points have no erasure after them.
        erasure_weight = 1 if client < 40 else 0.4
        (operations,) = random.choices(choices, (16, 2, 2, erasure_weight, erasure_weight))
        command = Writer(client).submit(*operations, born_at=last_commit_ts)
        if random.random() < 0.1:
            with store.view() as view:
                command = due_expirations(view, random)
        time_us += SECOND_US
        store.commit(command, at_us=time_us)
        while store.store.head.erasures:
            store.apply(entry_body(at_us=time_us, erases=True))
        expected.setdefault(store.store.head.commit_ts, visible_state(store.store))
        if client < 55 and random.random() < 0.15:
            time_us += 2 * limits.DEDUP_WINDOW_US
            sweep(store, time_us)
    store.close()
    return expected


@contextmanager
def rewound(directory, at):
    """Opens a rewound copy of the store, and repeats the erasures that were rolled back."""
    (database_dir,) = (directory / "state").glob("db-*")
    copy = shutil.copytree(database_dir, directory / f"copy-{at}")
    erasures = rewind(copy, at).erasures
    restored = OnRocksDB(directory / f"restored-{at}")
    try:
        restored.store.install(copy)
        restored.rows = restored.store._database
        restored.index = restored.store.position().index
        head = restored.store.head
        for client, row in enumerate(erasures, 1000):
            erasure = system_records.Erasure(row.erasure.key, before=head.commit_ts + 1)
            operation = system_operation(erasure, agent=row.agent_id)
            command = Writer(client).submit(operation, born_at=restored.store.head.commit_ts)
            restored.commit(command, at_us=head.committed_at_us)
            while restored.store.head.erasures:
                restored.apply(entry_body(at_us=head.committed_at_us, erases=True))
        yield restored
    finally:
        restored.close()


@pytest.mark.parametrize("seed", TRIMMED_SEEDS)
@pytest.mark.slow
def test_trimmed_history_is_restored_exactly_or_the_point_is_rejected(tmp_path, seed):
    expected = make_trimmed_history(tmp_path, Random(seed))
    points, restored_points = sorted(expected)[::-3][:8], 0
    for at in points:
        try:
            with rewound(tmp_path, at) as restored:
                if restored.store.head.commit_ts == at:
                    assert visible_state(restored.store) == expected[at], at
                before = visible_state(restored.store)
                assert before[2] == expected[at][2], at
                sweep(restored, restored.store.head.committed_at_us + 100 * DAY_US)
                assert visible_state(restored.store) == before, at
                restored_points += 1
        except StoreOpenError as error:
            if "retention rule trimmed" not in str(error):
                raise
    assert restored_points


def commit_all(directory, *operations, key_prefix=""):
    """Commits each operation a day after the previous one, then trims what no rule retains."""
    store = OnRocksDB(directory)
    for day, operation in enumerate(
        (system_operation(system_records.Rule("", key_prefix, versions=1)), *operations)
    ):
        command = Writer(day + 1).submit(operation, born_at=day)
        result = store.commit(command, at_us=START_US + day * DAY_US)[0]
        assert result.commit_ts == day + 1
    sweep(store, START_US + 100 * DAY_US)
    store.close()


def test_removed_agent_that_was_trimmed_and_written_again(tmp_path):
    removal = system_operation(system_records.Removal())
    commit_all(tmp_path, write("k"), removal, write("k", agent="b"), write("k", b"2"))
    with rewound(tmp_path, 4) as restored:
        state, _, faults, *_ = visible_state(restored.store)
    assert ([name for name, records in state.items() if records], faults) == (["b"], [])


def test_trimmed_key_of_a_removed_agent_passes_verified_reads(tmp_path):
    """The rollback rebuilds the index row of k from a trimmed version whose event is kept.

    Two readers meet that row: the fork, which began before k, and the new agent of the same name.
    """
    with closing(OnRocksDB(tmp_path)) as store:
        history = History(store)
        history.commit(system_operation(system_records.Rule("a", versions=1)))
        fork_point = history.commit(write("inherited"))
        history.commit(system_operation(system_records.Fork("a", fork_point), agent="fork"))
        history.commit(write("k"), write("keeps the event", agent="b"))
        history.commit(system_operation(system_records.Removal()))
        history.trim()
        point = history.commit(write("l"))
        history.commit(write("k"))
    with rewound(tmp_path, point) as restored, restored.view() as view:
        row = restored.rows.get(Table.LATEST, latest_key("default", "a", "k"))
        assert codec.decode_latest(row)[2] == codec.TRIMMED
        check_chain(view)


def test_point_is_rejected_at_which_a_fork_needed_trimmed_values(tmp_path):
    fork, removal = (
        system_operation(system_records.Fork("a", 2), agent="b"),
        system_operation(system_records.Removal(), agent="b"),
    )
    commit_all(tmp_path, write("k"), fork, write("k", b"2"), write("l"), removal)
    with (
        pytest.raises(StoreOpenError, match=r"fork 'b' .* commit 6 or a later"),
        rewound(tmp_path, 5),
    ):
        pass
    with rewound(tmp_path, 6) as restored:
        assert restored.store.head.commit_ts == 6


@pytest.mark.parametrize(("other_point", "pins"), [(2, 2), (5, 1)])
def test_label_deleted_later_pins_its_point_again_unless_it_is_trimmed(tmp_path, other_point, pins):
    label, deletion = (
        system_operation(system_records.Label("l", 2)),
        system_operation(system_records.Label("l", 0)),
    )
    other = system_operation(system_records.Label("m", other_point))
    operations = write("k"), label, write("k", b"2"), write("l"), other, deletion
    commit_all(tmp_path, *operations, key_prefix="k")
    with rewound(tmp_path, 6) as restored:
        assert len(rows(restored.rows)[Table.PINS]) == pins


def test_events_trimmed_after_the_point_leave_no_trace(tmp_path):
    commit_all(tmp_path, write("k"), write("l"), create("k"), create("k"), write("m"))
    with rewound(tmp_path, 3) as restored:
        assert watermark_of(restored.rows, EVERYTHING) == TrimWatermark(0, 0)


def test_exact_time_of_a_commit_includes_it(tmp_path):
    store, time_us = OnRocksDB(tmp_path), 2_200_000_000_000_003
    store.commit(Writer(1).submit(write("k")))
    store.commit(Writer(2).submit(write("k"), born_at=1), at_us=time_us)
    store.close()
    point = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=time_us)
    with rewound(tmp_path, point) as restored:
        assert restored.store.head.commit_ts == 2
    with pytest.raises(StoreOpenError, match="that early"), rewound(tmp_path, point.replace(1960)):
        pass


def timed_database(directory, *timed_operations):
    """Commits each operation at its offset from the start, and returns the database's path."""
    clock = SimpleNamespace(now_us=START_US)
    with closing(StateStore(directory / "state", now_us=lambda: clock.now_us)) as store:
        for client, (offset_us, operation) in enumerate(timed_operations, 1):
            clock.now_us = START_US + offset_us
            if operation is None:
                expire_what_is_due(store)
            else:
                submission = Writer(client).submit(operation, born_at=store.head.commit_ts)
                commit_at_this_level(store, submission)
    (database_dir,) = (directory / "state").glob("db-*")
    return database_dir


def commit_at_this_level(store, submission):
    index = store.position().index + 1
    entry = Entry(index, 1, store.build_payload([submission], FEATURE_LEVEL))
    store.apply([entry], Position(index, 1), None)


def expire_what_is_due(store):
    for _ in range(3):  # A fork's job, the check of a touched value, and the expiry.
        with store.view() as view:
            commit_at_this_level(store, due_expirations(view, Random(0)))


def keys_at(directory, offset_us, agent, *operations):
    with closing(StateStore(directory / "state", now_us=lambda: START_US + offset_us)) as store:
        for client, operation in enumerate(operations, 100):
            submission = Writer(client).submit(operation, born_at=store.head.commit_ts)
            commit_at_this_level(store, submission)
        expire_what_is_due(store)
        with store.view() as view:
            return list(view.keys("default", agent))


FORKED = [
    (0, write("k", ttl_us=5 * SECOND_US)),
    (0, system_operation(system_records.Fork("a", 1), agent="f")),
    (0, None),
]


@pytest.mark.parametrize(
    "ending", [write("other"), system_operation(system_records.Removal(), agent="f")]
)
def test_a_restored_fork_has_its_inherited_ttls_in_full_again(tmp_path, ending):
    database_dir = timed_database(tmp_path, *FORKED, (0, ending), (9 * SECOND_US, None))
    rewind(database_dir, 2)
    restart_ttls(database_dir, START_US + DAY_US)
    assert keys_at(tmp_path, DAY_US + 4 * SECOND_US, "f") == ["k"]
    assert keys_at(tmp_path, DAY_US + 5 * SECOND_US, "f") == []


def test_the_timer_of_a_fork_that_was_undone_ends_no_value_of_a_commit_with_its_number(tmp_path):
    rewind(timed_database(tmp_path, *FORKED), 1)
    assert keys_at(tmp_path, DAY_US, "f", write("k", agent="f")) == ["k"]


def test_a_time_between_the_clock_and_a_last_commit_in_the_future_is_not_restored(tmp_path):
    database_dir = timed_database(tmp_path, (0, write("k")), (100 * DAY_US, write("k")))
    start, now_us = datetime.fromtimestamp(START_US / 1e6, UTC), START_US + DAY_US
    for days in (1, 50):
        with pytest.raises(StoreOpenError, match="the last commit is dated 99 days"):
            rewind(database_dir, start + timedelta(days=days), now_us)
    rewind(database_dir, start + timedelta(hours=1), now_us)
    with closing(StateStore(tmp_path / "state", now_us=lambda: now_us)) as store:
        assert store.head.commit_ts == 1
