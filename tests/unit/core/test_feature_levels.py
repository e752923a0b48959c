"""What must not change without a new feature level."""

import ast
from pathlib import Path

from statehouse_cluster import interfaces
from statehouse_server.core import feature_levels, limits

APPLY_DIRECTORY = Path(limits.__file__).parent / "apply"

LIMITS = {
    1: {
        "ERASURE_ROWS_MAX": 128,
        "FORK_DEPTH_MAX": 64,
        "ENTRY_RANGE_EVENTS_MAX": 16_000,
        "RANGE_EVENTS_MAX": 1000,
        "RESULT_EXPIRY_ENTRIES_MAX": 4,
        "DEDUP_WINDOW_US": 3_600_000_000,
        "RETENTION_RULES_MAX": 64,
        "TRIMMED_OPERATIONS_MAX": 128,
        "TRANSACTION_OPERATIONS_MAX": 1024,
        "IDEMPOTENCY_WINDOW_US": 86_400_000_000,
        "USER_IDEMPOTENCY_KEYS_MAX": 1_000_000,
        "USER_UPLOAD_BYTES_MAX": 1024**3,
        "USER_UPLOAD_VALUES_MAX": 2048,
        "TRIM_RESULT_EXPIRY_ENTRIES_MAX": 256,
    }
}
"""The limits that affect `apply`, by level. Never change an entry: releases must agree."""
LIMITS[4] = LIMITS[3] = LIMITS[2] = LIMITS[1]
LIMITS[5] = LIMITS[4] | {
    "APPEND_COLLISIONS_MAX": 4096,
    "RANGE_BYTES_MAX": 2 * 1024**2,
    "ENTRY_RANGE_BYTES_MAX": 3 * 1024**2,
    "STEP_BYTES_MAX": 8 * 1024**2,
    "TRIMMED_PINS_MAX": 512,
}
LIMITS[7] = LIMITS[6] = LIMITS[5]
LIMITS[8] = LIMITS[7] | {"ATTRIBUTES_MAX": 32, "FORK_TTL_ROWS_MAX": 128}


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
