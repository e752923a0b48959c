"""SQLite and PostgreSQL databases, opened with LangGraph's own savers and stores."""

import sqlite3
from contextlib import ExitStack, closing, contextmanager

import numpy as np
import psycopg
from click.testing import CliRunner
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.store.postgres import PostgresStore
from langgraph.store.sqlite import SqliteStore
from statehouse.integrations.importers import cli


class VectorConnection(sqlite3.Connection):
    """Provides sqlite-vec's distance function: some Python builds cannot load extensions."""

    def enable_load_extension(self, _):
        pass

    def load_extension(self, _):
        def distance(*blobs):
            first, second = (np.frombuffer(blob, np.float32) for blob in blobs)
            return float(1 - first @ second / np.linalg.norm(first) / np.linalg.norm(second))

        self.create_function("vec_distance_cosine", 2, distance)


class Target:
    """A database, with the official classes that read it."""

    def __init__(self, location, is_sqlite):
        self.location, self.is_sqlite = str(location), is_sqlite

    def export(self, *options):
        """Return the exit code, and the output without the advice that ends a successful run."""
        code, output = self._run(cli.export, options)
        return code, output.partition("If Statehouse is still in use")[0]

    def import_(self, *options):
        return self._run(cli.main, options)

    def _run(self, command, options):
        result = CliRunner().invoke(command, [self.location, *options], catch_exceptions=False)
        return result.exit_code, result.output

    @contextmanager
    def saver(self, serde=None):
        official = SqliteSaver if self.is_sqlite else PostgresSaver
        with official.from_conn_string(self.location) as saver:
            saver.serde = serde or saver.serde
            saver.setup()
            yield saver

    @contextmanager
    def store(self, index=None):
        with ExitStack() as stack:
            if self.is_sqlite:
                connection = VectorConnection(self.location, isolation_level=None)
                store = SqliteStore(stack.enter_context(closing(connection)), index=index)
            else:
                opened = PostgresStore.from_conn_string(self.location, index=index)
                store = stack.enter_context(opened)
            store.setup()
            yield store

    def contents(self):
        """Every row of every table."""
        tables = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
        if self.is_sqlite:
            tables = "SELECT name FROM sqlite_master WHERE type = 'table'"
        return {
            table: sorted(map(repr, self.rows(f"SELECT * FROM {table}")))
            for (table,) in self.rows(tables)
        }

    def stored_values(self):
        values = "checkpoint FROM checkpoints" if self.is_sqlite else "blob FROM checkpoint_blobs"
        return b"".join(row[0] for row in self.rows(f"SELECT {values}"))

    def rows(self, query):
        connect = sqlite3.connect if self.is_sqlite else psycopg.connect
        with closing(connect(self.location)) as connection:
            return connection.execute(query).fetchall()
