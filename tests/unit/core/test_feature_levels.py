"""Which transactions need which feature level, and what must not change without a new one."""

import ast
from pathlib import Path

import pytest
from msgspec import structs
from statehouse_cluster import interfaces
from statehouse_server.core import access, feature_levels, limits
from statehouse_server.core.model import Action, Kind, Operation, Transaction

APPLY_DIRECTORY = Path(limits.__file__).parent / "apply"

_LIMITS_SINCE_LEVEL_2 = {
    "ERASURE_ROWS_MAX": 512,
    "FORK_DEPTH_MAX": 64,
    "ENTRY_RANGE_EVENTS_MAX": 16_000,
    "RANGE_EVENTS_MAX": 1000,
    "RESULT_EXPIRY_ENTRIES_MAX": 4,
    "DEDUP_WINDOW_US": 3_600_000_000,
    "RETENTION_RULES_MAX": 64,
    "TRIMMED_OPERATIONS_MAX": 128,
    "TRIM_RESULT_EXPIRY_ENTRIES_MAX": 256,
}
LIMITS = {
    2: _LIMITS_SINCE_LEVEL_2,
    3: _LIMITS_SINCE_LEVEL_2,
    4: _LIMITS_SINCE_LEVEL_2,
    5: _LIMITS_SINCE_LEVEL_2,
    6: _LIMITS_SINCE_LEVEL_2,
    7: _LIMITS_SINCE_LEVEL_2,
}
"""The limits that affect `apply`, by level. Never change an entry: releases must agree."""


def transaction(*actions):
    operations = [Operation("n", "a", "k", Kind.JSON.value, b"1", action) for action in actions]
    return Transaction(bytes(16), 1, "t", tuple(operations))


@pytest.mark.parametrize(
    ("actions", "level"), [((), 2), ((0, 0), 2), ((0, Action.ADD), 2), ((Action.CREATE,), 2)]
)
def test_transaction_needs_the_level_of_its_newest_action(actions, level):
    assert feature_levels.needed_by(transaction(*actions)) == level


def test_users_and_roles_need_a_level_of_their_own():
    txn = transaction(0)
    operation = access.operation_of(access.User("ada", ("admin",)))
    txn = structs.replace(txn, operations=(operation,))
    assert feature_levels.needed_by(txn) == feature_levels.ACCESS_LEVEL == 3
    for later in (access.Role("r", quota=access.Quota(1)), access.Revocation(owner="user/ada")):
        txn = structs.replace(txn, operations=(access.operation_of(later),))
        assert feature_levels.needed_by(txn) == feature_levels.QUOTA_LEVEL == 4


def test_every_action_of_a_request_has_a_level():
    assert set(feature_levels.ACTION_LEVELS) == set(Action) - {Action.EXPIRE}


def test_consensus_and_the_engine_agree_on_the_first_level():
    assert feature_levels.LEVEL_MIN == interfaces.LEVEL_MIN <= feature_levels.FEATURE_LEVEL


def test_limits_that_affect_apply_change_only_with_a_level():
    used = {
        node.attr
        for file in APPLY_DIRECTORY.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and node.value.id == "limits"
    }
    assert {name: getattr(limits, name) for name in used} == LIMITS[feature_levels.FEATURE_LEVEL]
