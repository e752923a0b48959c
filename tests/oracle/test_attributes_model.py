"""Random attribute updates, forks, removals and erasures, on the engine and in the model."""

from random import Random

import pytest
from statehouse_server.core import limits
from statehouse_server.core.attributes import AgentQuery, AttributesUpdate, HistoryQuery
from statehouse_server.core.keys import Table
from statehouse_server.core.model import Committed
from statehouse_server.core.system_records import ATTRIBUTES_ALIAS, Erasure, Fork, Removal

from tests.helpers.chain import check_chain
from tests.helpers.seeds import seeds_of
from tests.oracle import model_attributes
from tests.oracle.memory_store import MemoryStore
from tests.oracle.model import Model
from tests.oracle.writing import START_US, entry_body, submission, system_operation, transaction

AGENTS = ("a", "ab", "a/1", "a/2", "a/b/c/d/1", "b")
PREFIXES = ("", "", "a", "a/", "a/b/c/d/", "b", "c")
NAMES = ("x", "y", "user_id", "framework")
PAIRS = [(name, value) for name in NAMES for value in ("", "1")]
PAIRS += [("status", "waiting"), ("user_attribute", "x")]


def pairs(random, count_max):
    return tuple(random.sample(PAIRS, random.randint(0, count_max)))


def random_record(random, last):
    kind = random.choices(["update", "fork", "remove", "erase"], (8, 6, 3, 1))[0]
    if kind == "fork":
        return Fork(random.choice(AGENTS), random.choice([last, random.randint(0, last)]))
    if kind == "erase":
        before = random.choice([0, 0, random.randint(0, last)])
        return Erasure(random.choice(["", "", "k", ATTRIBUTES_ALIAS]), before=before)
    if kind == "remove":
        return Removal()
    remove = tuple(random.sample(NAMES, random.randint(0, 1)))
    sort_key, replace = random.choice([None, 0, 1, 2]), random.random() < 0.3
    return AttributesUpdate(remove, pairs(random, 2), pairs(random, 2), sort_key, replace)


def check_search(view, model, random):
    where, prefix = pairs(random, 2), random.choice(PREFIXES)
    expected = model_attributes.find(model, "default", where, prefix)
    after, sort_keys = None, random.choice([range(2**63), range(1, 2**63), range(2)])
    if expected and random.random() < 0.3:
        name, _, sort_key, commit_ts = expected.pop(0)
        after = sort_key, commit_ts, name
    found = view.find_agents(AgentQuery("default", where, prefix, sort_keys, after=after))
    assert [(row.agent_id, row.pairs, row.sort_key, row.commit_ts) for row in found if row] == [
        match for match in expected if match[2] in sort_keys
    ]


def check_history(view, model, pair):
    rows = view.attribute_history(HistoryQuery("default", [pair]))
    found = {row.agent_id: (set(row.past), row.last, row.is_removed) for row in rows if row}
    assert found == model_attributes.history(model, "default", pair)


@pytest.mark.seeded
@pytest.mark.parametrize("seed", seeds_of("test_attributes_match_the_model", fresh=10))
def test_attributes_match_the_model(seed, monkeypatch):
    monkeypatch.setattr(limits, "ATTRIBUTES_MAX", 4)
    monkeypatch.setattr(limits, "ERASURE_ROWS_MAX", 2)
    random, model, store, entries = Random(seed), Model(), MemoryStore(), []
    for sequence in range(1, 150):
        record = random_record(random, model.commit_ts)
        operation = system_operation(record, agent=random.choice(AGENTS))
        txn, at_us = transaction(operation, sequence=sequence), START_US + sequence
        (expected,) = model.apply([(txn, 0, 0)], at_us)
        entries.append(entry_body(submission(txn), submission(txn), at_us=at_us))
        ((result, retried),) = store.apply(entries[-1])
        assert result == expected if isinstance(expected, Committed) else result.reason == expected
        assert retried == result or store.head.erasures
        while store.head.erasures:
            entries.append(entry_body(at_us=at_us, erases=True))
            store.apply(entries[-1])
        view, agent, at = store.view(), random.choice(AGENTS), random.randint(0, model.commit_ts)
        assert view.attributes("default", agent, at).pairs == model_attributes.pairs_of(
            model, "default", agent, at
        )
        for _ in range(3):
            check_search(view, model, random)
        check_history(view, model, random.choice(PAIRS))
    check_chain(store.view())
    batched = MemoryStore()
    batched.apply(*entries)
    index = Table.ATTRIBUTE_INDEX
    assert batched.rows.tables[index] == store.rows.tables[index]
