"""A pytest plugin that runs LangGraph's own tests on Statehouse. See `suites.py`.

It replaces LangGraph's savers and stores for SQLite and PostgreSQL with ours. The tests themselves
are not changed. Each database that a test opens becomes a namespace on one node.
"""

import os
import tomllib
from fnmatch import fnmatchcase
from importlib import import_module
from pathlib import Path
from uuid import NAMESPACE_URL, uuid4, uuid5

import psycopg
import pytest
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

PACKAGE = os.environ["UPSTREAM_PACKAGE"]
EXCLUSIONS = tomllib.loads(Path(__file__).with_name("exclusions.toml").read_text())[PACKAGE]

# Parametrized tests that differ only in backend or connection run with these values only.
SELECTED_VARIANTS = {
    "sync_checkpointer": {"sqlite"},
    "async_checkpointer": {"sqlite_aio"},
    "sync_store": {"postgres"},
    "async_store": {"postgres_aio"},
    "cache": {"memory", "sqlite"},
    "store": {"default", "memory"},
    "saver_name": {"base"},
    "name": {"base", "sync-base", "async-base"},
    "conn_string": {"memory"},
    "conn_type": {"memory"},
    "make_checkpointer": {"_checkpointer_postgres", "_checkpointer_postgres_aio"},
}
GRAPH_FIXTURES = {"sync_checkpointer", "async_checkpointer", "sync_store", "async_store"}

opened = []
"""The savers and stores of the current test."""


class AwaitableNoOp:
    """A return value that asyncio callers can await and blocking callers can ignore."""

    def __await__(self):
        yield from ()


class NamespacePerDatabase:
    """Replaces the database that a test names with a namespace on the shared node."""

    def __init__(self, conn=None, pipe=None, **options):
        is_shared = isinstance(conn, str) and conn != ":memory:"
        test = os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0]
        namespace = uuid5(NAMESPACE_URL, f"{PACKAGE} {test} {conn}") if is_shared else uuid4()
        super().__init__(os.environ["UPSTREAM_URL"], namespace=str(namespace), **options)
        opened.append(self)


class Saver(NamespacePerDatabase, StatehouseSaver):
    pass


class Store(NamespacePerDatabase, StatehouseStore):
    MIGRATIONS = ()

    def _cursor(self):
        return AdminConnection()


class AdminConnection(AwaitableNoOp):
    """Lets the fixtures create, empty and drop PostgreSQL databases, and nothing else."""

    def execute(self, statement, *_):
        assert statement.startswith(("CREATE DATABASE", "DROP ", "DELETE FROM")), statement
        return AwaitableNoOp()

    def __await__(self):
        yield from ()
        return self

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass


def pytest_load_initial_conftests():
    for module, replacement, names in [
        ("checkpoint.sqlite.aio", Saver, ["AsyncSqliteSaver"]),
        ("checkpoint.sqlite", Saver, ["SqliteSaver"]),
        ("checkpoint.postgres.aio", Saver, ["AsyncPostgresSaver"]),
        ("checkpoint.postgres", Saver, ["PostgresSaver"]),
        ("store.sqlite.aio", Store, ["AsyncSqliteStore"]),
        ("store.sqlite", Store, ["SqliteStore", "AsyncSqliteStore"]),
        ("store.postgres", Store, ["PostgresStore", "AsyncPostgresStore"]),
    ]:
        for name in names:
            setattr(import_module(f"langgraph.{module}"), name, replacement)
    for connection in (psycopg.Connection, psycopg.AsyncConnection):
        connection.connect = lambda *_, **__: AdminConnection()


def is_selected(item):
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    uses_backend = GRAPH_FIXTURES & parameters.keys() or item.path.name == "test_prune_postgres.py"
    if PACKAGE == "langgraph" and not uses_backend:
        return False
    return all(
        getattr(parameters[name], "__name__", parameters[name]) in SELECTED_VARIANTS[name]
        for name in SELECTED_VARIANTS.keys() & parameters.keys()
    )


def is_named_by(pattern, item):
    """A pattern that names no parameters selects a test with all of them."""
    name = item.nodeid.removeprefix("tests/")
    return fnmatchcase(name, pattern) or fnmatchcase(name.partition("[")[0], pattern)


def pytest_collection_modifyitems(config, items):
    items[:] = filter(is_selected, items)
    for item in items:
        if "l2" in item.name or "inner_product" in item.name:
            item.add_marker(pytest.mark.skip(reason="our only distance_type is cosine"))
    files = {item.path.name for item in items}
    for exclusion in EXCLUSIONS:
        for pattern in exclusion["tests"]:
            matches = [item for item in items if is_named_by(pattern, item)]
            if not matches and pattern.partition("::")[0] in files:
                raise pytest.UsageError(f"exclusions.toml: {pattern} matches no test")
            for item in matches:
                item.add_marker(pytest.mark.skip(reason=exclusion["reason"]))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    result = yield
    assert opened, "this test passes without Statehouse; list it in exclusions.toml"
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    try:
        return (yield)
    finally:
        while opened:
            opened.pop().close()
