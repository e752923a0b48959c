"""A framework may give its own backends a private hook, and silently do without it for ours.

So whatever those backends have and ours lack is either implemented, or listed here with the reason.
Only private helpers need no entry: those that no abstract or shared base class has, and that the
framework uses on nothing but `self`.
"""

import inspect
import re
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

from tests.frameworks.support.replaced_backends import REPLACED, StatehouseSession

SQL = "SQL, its tables, and the driver's connections and locks"
NOT_IMPLEMENTED = {
    "StatehouseSaver": {
        SQL: """conn cursor is_setup lock loop pipe supports_pipeline MIGRATIONS SELECT_SQL
            INSERT_CHECKPOINT_WRITES_SQL SELECT_PENDING_SENDS_SQL UPSERT_CHECKPOINTS_SQL
            UPSERT_CHECKPOINT_BLOBS_SQL UPSERT_CHECKPOINT_WRITES_SQL""",
        "encodes a column of metadata": "jsonplus_serde",
    },
    "StatehouseStore": {
        SQL: """conn is_setup lock loop pipe supports_pipeline MIGRATIONS VECTOR_MIGRATIONS
            _deserializer""",
        "the nodes expire items": "_ttl_stop_event _ttl_sweeper_task _ttl_sweeper_thread",
        "a queue that merges concurrent calls": "_aqueue _ensure_task _loop _task",
        "overridden only to use that queue; `BaseStore` has them": """get put delete search
            list_namespaces aget aput adelete asearch alist_namespaces""",
    },
    "StatehouseSessionService": {
        SQL: "db_engine _schema_ready",
        "each event is a commit, to fork from or roll back to. ADK's default appends them one by"
        " one, and `BufferedSessionService` then sends no batches": "append_events",
    },
    "StatehouseMemoryService": {SQL: "_initialized _lock _schema_ready"},
    "StatehouseSession": {
        SQL: """db_path engine messages_table sessions_table _connection _deserialize_item _lock
            _messages _metadata _session _shared_connection""",
        "`get_items` calls the one of `SessionABC`": "_take_history_window",
        "lets a compaction trust its cache, which would miss an erasure or a rollback": (
            "_preserves_history_on_append"
        ),
    },
    "StatehouseSessionStore": {
        "helpers for tests; not in `SessionStore`": "clear get_entries size"
    },
    "StatehouseMemoryTool": {"a directory": "base_path memory_root"},
    "AsyncStatehouseMemoryTool": {"a directory": "base_path memory_root"},
}

# A name in quotes, as for `getattr`, or an attribute of another object.
OUTSIDE_USE = re.compile(r"""["'.](?<!\bself\.)(?<!\bcls\.)(?<!super\(\)\.)(_\w+)""")
ASSIGNMENT = re.compile(r"\bself\.(\w+)(?:: [^=\n]+)? = ")


@cache
def used_from_outside(package):
    files = [file for path in import_module(package).__path__ for file in Path(path).rglob("*.py")]
    return {name for file in files for name in OUTSIDE_USE.findall(file.read_text("utf-8"))}


def members(classes):
    """Return the names that classes define, and those that they assign to their instances."""
    names = set()
    for each in classes:
        if each.__module__ not in ("builtins", "abc", "typing", "contextlib"):
            names |= {*vars(each), *ASSIGNMENT.findall(inspect.getsource(each))}
    return {name for name in names if not name.startswith(("__", "_abc_"))}


def lacking(ours, official):
    """A default of a shared base class does not count, if the official backend overrides it."""
    theirs = members(each for each in official.__mro__ if each not in ours.__mro__)
    own = members(each for each in ours.__mro__ if each not in official.__mro__)
    package = re.match(r"(google\.)?\w+", official.__module__)[0]
    interface = members(filter(inspect.isabstract, official.__mro__)) | set(dir(ours))
    private = {name for name in theirs - interface if name.startswith("_")}
    helpers = private and private - used_from_outside(package)
    return theirs - own - helpers


@pytest.mark.parametrize("ours", REPLACED, ids=lambda ours: ours.__name__)
def test_what_the_official_backends_have_is_implemented_or_explained(ours):
    names = {name for official in REPLACED[ours] for name in lacking(ours, official)}
    explained = set(" ".join(NOT_IMPLEMENTED.get(ours.__name__, {}).values()).split())
    assert sorted(names - explained) == []


def test_a_session_with_only_the_public_methods_is_found_to_lack_the_hooks():
    class Plain:
        get_items = add_items = pop_item = clear_session = None

    hooks = {"_validatable_pop", "_pop_item_with_validation", "_windowed_get_items"}
    assert hooks <= lacking(Plain, REPLACED[StatehouseSession][0])
