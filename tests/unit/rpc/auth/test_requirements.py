"""The permissions that each method and each operation requires."""

from types import SimpleNamespace

import pytest
from statehouse_proto.v2 import history_pb2, state_pb2
from statehouse_server.core.access import User
from statehouse_server.core.model import Expectation
from statehouse_server.core.system_records import (
    LEASE,
    Cursor,
    Erasure,
    Fork,
    Label,
    Lease,
    Removal,
    Rule,
)
from statehouse_server.rpc.auth import requirements as declared
from statehouse_server.rpc.auth.permissions import Requirement
from statehouse_server.rpc.auth.requirements import (
    read_both_agents,
    read_events,
    read_keys,
    requirements_of,
)

from tests.oracle.writing import (
    add,
    append,
    attach,
    delete,
    expect,
    read_range,
    system_operation,
    transaction,
    write,
)


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (write("k"), ["write default/a"]),
        (delete("k"), ["write default/a"]),
        (append("k"), ["write default/a"]),
        (add("k", 1), ["write default/a", "read default/a"]),
        (attach("k", b"1", b"2"), ["write default/a", "read default/a"]),
        (system_operation(Label("l", 1)), ["write default/a"]),
        (system_operation(Lease("l", "me", 10**7)), ["write default/a"]),
        (system_operation(Fork("secret", 1)), ["write default/a", "read default/secret"]),
        (system_operation(Removal()), ["erase default/a"]),
        (system_operation(Erasure(key="k")), ["erase default/a"]),
        (system_operation(Rule("a", versions=1)), ["admin default/*"]),
        (system_operation(Cursor("c", 1)), ["read default/*"]),
        (system_operation(Cursor("c", 1, "secret")), ["read default/secret"]),
        (system_operation(User("ada")), ["admin everything"]),
    ],
    ids=repr,
)
def test_permissions_required_by_operations(operation, expected):
    assert [
        str(requirement) for requirement in requirements_of(transaction(operation, sequence=1))
    ] == expected


def test_preconditions_require_read_permission():
    conditions = [expect("k", Expectation.VERSION, 1, agent="secret")]
    ranges = [read_range("", agent="other")]
    txn = transaction(write("k"), preconditions=conditions, ranges=ranges, sequence=1)
    assert set(requirements_of(txn)) == {
        Requirement("write", "default", "a"),
        Requirement("read", "default", "secret"),
        Requirement("read", "default", "other"),
    }


def test_a_precondition_on_a_lease_requires_permission_to_write_its_agent():
    condition = expect(LEASE + "lock", Expectation.HELD, 1, agent="secret")
    txn = transaction(write("k"), preconditions=[condition], sequence=1)
    assert Requirement("write", "default", "secret") in requirements_of(txn)


def test_a_precondition_on_a_cursor_requires_nothing_more():
    cursor = system_operation(Cursor("c", 1, "a"))
    condition = expect(cursor.key, Expectation.VERSION, 1, agent=cursor.agent_id)
    txn = transaction(cursor, preconditions=[condition], sequence=1)
    assert list(map(str, requirements_of(txn))) == ["read default/a"]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"agent_id": "a"}, "read ns/a"),
        ({}, "read ns/*"),
        ({"agent_prefix": "claim/"}, "read ns/claim/*"),
        ({"agent_prefix": "claim/", "agent_id": "a"}, "read ns/a"),
        ({"agent_prefix": "claim/", "with_proof": True}, "read everything"),
        # A proof names the keys of every agent in the transaction.
        ({"agent_id": "a", "with_proof": True}, "read everything"),
        ({"agent_id": "a", "proof_only": True}, "read everything"),
    ],
)
def test_a_replay_requires_permission_for_all_that_it_shows(fields, expected):
    request = state_pb2.ReplayRequest(namespace="ns", **fields)
    assert list(map(str, read_events(request))) == [expected]


@pytest.mark.parametrize(
    ("requires", "agent_id", "expected"),
    [
        (declared.read_agent, "a", ["read ns/a"]),
        (declared.read_agent_or_all, "a", ["read ns/a"]),
        (declared.read_agent_or_all, "", ["read ns/*"]),
        (declared.read_agent_if_named, "a", ["read ns/a"]),
        (declared.read_agent_if_named, "", []),
        (declared.read_namespace, "a", ["read ns/*"]),
        (declared.read_impact_targets, "a", ["read ns/a", "read ns/secret"]),
        (declared.read_queries, "a", ["read other/secret"]),
        (declared.write_agent, "a", ["write ns/a"]),
        (declared.write_namespace, "a", ["write ns/*"]),
    ],
)
def test_permissions_required_by_requests(requires, agent_id, expected):
    others = [SimpleNamespace(namespace="other", agent_id="secret")]
    request = SimpleNamespace(
        namespace="ns", agent_id=agent_id, prefix="pre", also=others, queries=others
    )
    assert list(map(str, requires(request))) == expected


def test_full_replay_requires_admin_because_it_includes_token_hashes():
    def verbs(**fields):
        request = state_pb2.ReplayRequest(**fields)
        return [requirement.verb for requirement in read_events(request)]

    assert verbs() == verbs(with_proof=True) == ["read", "admin"]
    assert verbs(namespace="ns") == verbs(proof_only=True) == ["read"]


def test_read_without_keys_requires_permission_if_it_reveals_an_agent():
    def requirements(**fields):
        request = state_pb2.GetManyRequest(namespace="ns", agent_id="a", **fields)
        return [str(requirement) for requirement in read_keys(request)]

    assert requirements() == requirements(at={"commit_ts": 1}) == []
    # The error for a missing label lists the existing ones.
    assert (
        requirements(at={"label": "l"})
        == requirements(keys=["k"])
        == requirements(verified={})
        == ["read ns/a"]
    )


def test_a_diff_requires_permission_to_read_both_agents():
    request = history_pb2.DiffRequest(namespace="ns", agent_id="a", other_agent_id="secret")
    assert list(map(str, read_both_agents(request))) == ["read ns/a", "read ns/secret"]
