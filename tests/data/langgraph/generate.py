"""Writes the fixtures in this directory by running old releases of LangGraph's savers.

Usage: python generate.py POSTGRES_URL

Each release is installed into a temporary directory. The PostgreSQL database must be disposable:
its schema `public` is dropped. `psql` and `pg_dump` must be on the PATH.
"""

import os
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing, suppress
from importlib import import_module
from pathlib import Path

HERE = Path(__file__).resolve().parent
PACKAGES = ("", "-checkpoint", "-checkpoint-sqlite", "-checkpoint-postgres")
RELEASES = (
    ("0.2.0", "1.0.1", "1.0.0", "1.0.1"),  # JSON; PostgreSQL has pending sends in base64
    ("0.2.39", "2.0.1", "2.0.0", "2.0.1"),  # msgpack; no task_path
    ("0.4.8", "2.0.26", "2.0.10", "2.0.21"),  # checkpoint format 3; stores; the shallow saver
    ("1.0.5", "3.0.1", "3.0.1", "3.0.2"),  # checkpoint format 4; inline values in PostgreSQL
)


def fill(saver_class, store_module, store_name, address):
    import app

    with saver_class.from_conn_string(address) as saver:
        saver.setup()
        app.start(saver, "1")
    with suppress(ImportError):  # The first releases have no store.
        store_class = getattr(import_module(store_module), store_name)
        with store_class.from_conn_string(address) as store:
            store.setup()
            store.put(("memories", "ada"), "allergy", {"text": "peanuts"})


def dump_postgres(saver_class, url, name):
    reset = "DROP SCHEMA public CASCADE; CREATE SCHEMA public"
    subprocess.run(["psql", "-qc", reset, url], check=True)
    fill(saver_class, "langgraph.store.postgres", "PostgresStore", url)
    dump = subprocess.check_output(["pg_dump", "-Ox", "--inserts", "-n", "public", url], text=True)
    noise = ("--", "\\", "SET ", "SELECT pg_catalog", "CREATE SCHEMA", "COMMENT ")
    lines = [line for line in dump.splitlines() if line and not line.startswith(noise)]
    (HERE / f"{name}.sql").write_text("\n".join(lines) + "\n")


def write_fixtures(url, sqlite_version, postgres_version):
    """Runs inside the environment of one release."""
    from langgraph.checkpoint import postgres
    from langgraph.checkpoint.sqlite import SqliteSaver

    fill(SqliteSaver, "langgraph.store.sqlite", "SqliteStore", "state.db")
    with closing(sqlite3.connect("state.db")) as connection:
        (HERE / f"sqlite-{sqlite_version}.sql").write_text("\n".join(connection.iterdump()) + "\n")
    dump_postgres(postgres.PostgresSaver, url, f"postgres-{postgres_version}")
    if postgres_version == "2.0.21":
        dump_postgres(postgres.ShallowPostgresSaver, url, f"postgres-{postgres_version}-shallow")


def main(url):
    for release in RELEASES:
        with tempfile.TemporaryDirectory() as directory:
            pins = [f"langgraph{name}=={pin}" for name, pin in zip(PACKAGES, release, strict=True)]
            install = ["-m", "pip", "install", "-q", "--no-compile", "--target", directory]
            subprocess.run([sys.executable, *install, *pins, "psycopg[binary]"], check=True)
            command = [sys.executable, "-S", HERE / "generate.py", url, *release[2:]]
            environment = os.environ | {"PYTHONPATH": directory}
            subprocess.run(command, check=True, cwd=directory, env=environment)


if __name__ == "__main__":
    (main if len(sys.argv) == 2 else write_fixtures)(*sys.argv[1:])
