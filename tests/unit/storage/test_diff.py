"""A diff equals the difference of two scans, and its cost follows the commits between them."""

import random
from collections import Counter

import pytest
from statehouse_server.core import codec
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Submission
from statehouse_server.core.system_records import Erasure, Fork, Label, Removal, Rule
from statehouse_server.storage import diff
from statehouse_server.storage.mvcc.records import Records
from statehouse_server.storage.views import StateView

from tests.helpers.selection import extended
from tests.oracle.writing import append, delete, entry_body, system_operation, write
from tests.unit.storage.row_counting import CountedRows

AGENTS = ["a", "b", "c", "d"]
KEYS = [f"{group}/{number}" for group in "xy" for number in range(4)]
TTL_US = 90_000_000


def head_of(history):
    return history.store.store.head


def attempt(history, *operations):
    """Commits, or is refused: a random fork may name an agent that exists, or a trimmed point."""
    history.now_us += 60_000_000
    history.rejected(*operations)
    while head_of(history).erasures:
        history.store.apply(entry_body(at_us=history.now_us, erases=True))


def expire(history):
    with history.view() as view:
        due = tuple(view.timers.expiries())
    if due:
        history.now_us += TTL_US
        submission = codec.encode_submission(Submission(0, 0, b"", expirations=due))
        history.store.commit(submission, at_us=history.now_us)


def random_write(dice, agent):
    key, value = dice.choice(KEYS), str(dice.randrange(3)).encode()
    return dice.choice(
        [
            write(key, value, agent=agent),
            write(key, value, agent=agent),
            write(key, value, agent=agent, ttl_us=TTL_US),
            append("log/", value, agent=agent),
            delete(key, agent=agent),
        ]
    )


def random_step(history, dice):
    agent, last = dice.choice(AGENTS), head_of(history).commit_ts
    point = max(1, last - dice.choice([0, 0, 2, 10]))
    kinds = {"write": 40, "fork": 8, "expire": 5, "trim": 3, "label": 3, "erase": 2, "remove": 2}
    match dice.choices(list(kinds), list(kinds.values()))[0]:
        case "write":
            others = [random_write(dice, dice.choice(AGENTS[:2])) for _ in range(dice.randrange(2))]
            attempt(history, random_write(dice, dice.choice([agent, "a"])), *others)
        case "fork":
            attempt(history, system_operation(Fork(dice.choice(AGENTS), point), agent=agent))
        case "label":
            attempt(history, system_operation(Label("pin", point), agent=agent))
        case "erase":
            scope = dice.choice([{"key": dice.choice(KEYS)}, {"prefix": "x/"}, {}])
            erasure = Erasure(**scope, before=dice.choice([0, point]))
            attempt(history, system_operation(erasure, agent=agent))
        case "remove":
            attempt(history, system_operation(Removal(), agent=dice.choice(AGENTS[1:] * 3 + ["a"])))
        case "expire":
            expire(history)
        case "trim":
            # A client that was silent for hours must not continue its sequence.
            history.commit(write("now", agent="other"))
            history.trim()


def outcome(read, *arguments):
    try:
        return read(*arguments)
    except RequestError as error:
        return error.reason


def by_scans(view, one, other, prefix):
    left, right = (
        {record.key: record for record in view.scan("default", agent, prefix, at) if record}
        for agent, at in (one, other)
    )
    return [
        (key, left.get(key), right.get(key))
        for key in sorted(left.keys() | right.keys())
        if key not in left or key not in right or left[key].value != right[key].value
    ]


def by_diff(view, one, other, prefix):
    rows = view.diff("default", *one, *other, prefix)
    return [(row.key, row.a, row.b) for row in rows if row is not None]


def check_diff(*question):
    found, expected = outcome(by_diff, *question), outcome(by_scans, *question)
    if expected == Reason.TRIMMED:
        # No diff reads a version that both states have, so it may answer without that value.
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(diff, "_unshared_history", lambda *_: None)
            expected = outcome(by_diff, *question)
    assert found == expected, question


@pytest.mark.parametrize("seed", [*range(3), *extended(range(3, 24))])
def test_a_diff_equals_the_difference_of_two_scans(history, monkeypatch, seed):
    # These agents are so small that a scan would always be cheaper.
    monkeypatch.setattr(diff, "SCANNED_KEYS_PER_WRITE", 0)
    counts, live_among = Counter(), Records.live_among
    monkeypatch.setattr(
        Records, "live_among", lambda *args: counts.update(["followed"]) or live_among(*args)
    )
    dice = random.Random(seed)
    history.commit(*map(write, KEYS))
    if seed % 3:
        history.commit(system_operation(Rule("", "", versions=seed % 3)))
    for _ in range(120):
        random_step(history, dice)
        with history.view() as view:
            last = view.commit_ts
            for _ in range(12):
                agents = dice.choice([[dice.choice(AGENTS)] * 2, dice.choices(AGENTS, k=2)])
                points = [last, max(0, last - dice.randrange(8)), dice.randint(0, last)]
                states = [(agent, dice.choice(points)) for agent in agents]
                check_diff(view, *states, dice.choice(["", "", "x/"]))
    assert counts["followed"] > 200, "nearly every diff was a scan"


def fill(history, agent, count):
    for start in range(0, count, 500):
        history.commit(*(write(f"row/{n:05}", agent=agent) for n in range(start, start + 500)))


def counted(history):
    rows = CountedRows(history.store.rows)
    return rows, StateView(rows, head_of(history), lambda: None)


def rows_read(history, one, other, keys):
    rows, view = counted(history)
    assert [key for key, _, _ in by_diff(view, one, other, "")] == keys
    return sum(rows.count.values())


@pytest.mark.parametrize("has_retention", [False, True])
def test_one_changed_key_costs_the_same_in_a_larger_agent(history, has_retention):
    if has_retention:
        history.commit(system_operation(Rule("", "", versions=1)))
    costs = []
    for agent, count in (("small", 500), ("large", 3000)):
        fill(history, agent, count)
        history.commit(system_operation(Erasure("row/00001"), agent=agent))
        attempt(history, write("unrelated", agent="other"))
        point = history.commit(write("row/00002", b"2", agent=agent))
        fork = f"{agent}-fork"
        history.commit(system_operation(Fork(agent, point), agent=fork))
        history.commit(write("row/00003", b"2", agent=fork))
        # Retention passes the fork point, which the fork keeps readable.
        for value in (b"2", b"3", b"4"):
            history.commit(write("row/00004", value, agent=agent))
        history.trim()
        last = history.commit(write("row/00005", b"2", agent=agent))
        costs.append(
            [
                rows_read(history, (agent, last - 1), (agent, last), ["row/00005"]),
                rows_read(history, (agent, point), (fork, last), ["row/00003"]),
                rows_read(history, (agent, point), (agent, last), ["row/00004", "row/00005"]),
            ]
        )
    for small, large in zip(*costs, strict=True):
        assert large <= 1.5 * small


def test_a_long_history_of_few_keys_is_not_followed(history):
    first = history.commit(write("hot"))
    for number in range(300):
        last = history.commit(write("hot", str(number).encode()))
    rows, view = counted(history)
    assert len(by_diff(view, ("a", first), ("a", last), "")) == 1
    assert rows.count[Table.EVENTS] <= 2


def test_more_written_keys_than_fit_in_memory_are_found_by_a_scan(history, monkeypatch):
    monkeypatch.setattr(diff, "WRITTEN_KEYS_MAX", 2)
    fill(history, "a", 500)
    keys = ["row/00001", "row/00002", "row/00003"]
    last = history.commit(*(write(key, b"2") for key in keys))
    assert rows_read(history, ("a", last - 1), ("a", last), keys) > 1000
