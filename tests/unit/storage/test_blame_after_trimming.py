"""Blame never credits a commit with a field that a trimmed version may have set."""

import json
import random

import pytest
from statehouse_server.core.model import Metadata
from statehouse_server.core.system_records import Fork, Removal, Rule

from tests.oracle.stores import InMemory
from tests.oracle.writing import system_operation, write
from tests.unit.storage.timed_history import History


@pytest.fixture
def history(tmp_path):
    store = InMemory(tmp_path)
    history = History(store)
    history.commit(system_operation(Rule("", "", versions=2)))
    yield history
    store.close()


def fields_of(history, agent):
    with history.view() as view:
        (row,) = filter(None, view.blame("default", agent, fields=True))
    return {field.field: field for field in row.fields}


@pytest.mark.parametrize("seed", range(40))
def test_a_field_has_its_true_commit_or_is_uncertain(history, seed):
    rng = random.Random(seed)
    value, set_at, commits = {}, {}, []
    for _ in range(12):
        if commits and rng.random() < 0.2:
            history.commit(system_operation(Removal()))
            value, commits = {}, []
        before, value = value, {name: rng.random() < 0.2 for name in "xyz"}
        commits.append(history.commit(write("k", json.dumps(value).encode())))
        set_at |= {name: commits[-1] for name in value if value[name] != before.get(name)}
        if rng.random() < 0.4:
            history.trim()
    agent = rng.choice(["a", "fork"])
    if agent == "fork":
        history.commit(system_operation(Fork("a", commits[-1]), agent=agent))
    history.trim()

    oldest_kept = commits[-2:][0]
    for name, field in fields_of(history, agent).items():
        if len(commits) > 2 and set_at[name] <= oldest_kept:
            assert (field.is_uncertain, field.commit_ts) == (True, oldest_kept)
            assert (field.txn_id, field.metadata) == ("", Metadata())
        else:
            assert (field.is_uncertain, field.commit_ts) == (False, set_at[name])
