"""`statehousectl dump` of 10,000 keys, compared with PostgreSQL's `COPY` of a table of them.

A time is the CPU time of the client and the server. The command runs in this process, so the start
of Python is left out. It opens a connection, whereas `COPY` uses one that is open.
"""

import io
import json
import time
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Final

import psycopg
from statehouse.cli.main import run as run_statehousectl

from scripts.bench.errors import BenchmarkError
from scripts.bench.loads.conversations import ENGLISH
from scripts.bench.machine import cpu_clock
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run
from scripts.bench.servers import POSTGRESQL, start_peers
from scripts.bench.servers.base import Server
from scripts.bench.servers.statehouse import SingleNode
from statehouse import Statehouse

ROUNDS: Final = 7
KEYS_PER_COMMIT: Final = 50
TEXT_CHARS: Final = 200

Notes = list[tuple[str, dict[str, str]]]


def _notes(count: int) -> Notes:
    starts = (97 * number % (len(ENGLISH) - TEXT_CHARS) for number in range(count))
    return [(f"note/{n}", {"text": ENGLISH[at : at + TEXT_CHARS]}) for n, at in enumerate(starts)]


def _fill_node(node: SingleNode, notes: Notes) -> None:
    with Statehouse(node.url, timeout=120) as client:
        for start in range(0, len(notes), KEYS_PER_COMMIT):
            with client.begin_transaction() as tx:
                for key, value in notes[start : start + KEYS_PER_COMMIT]:
                    tx.put("notes", key, value)


def _fill_table(connection: psycopg.Connection, notes: Notes) -> None:
    connection.execute("create table notes (key text primary key, value jsonb)")
    with connection.cursor().copy("copy notes from stdin") as copy:
        for key, value in notes:
            copy.write_row((key, json.dumps(value)))
    connection.execute("vacuum analyze notes")


def _dump(node: SingleNode, path: Path) -> None:
    with path.open("w") as file, redirect_stdout(file), redirect_stderr(io.StringIO()):
        run_statehousectl(["--url", node.url, "dump", "notes"])


def _copy(connection: psycopg.Connection, path: Path) -> None:
    with path.open("wb") as file, connection.cursor().copy("copy notes to stdout") as rows:
        file.writelines(rows)


def _time_ms(server: Server, export: Callable[[Path], None], path: Path, count: int) -> float:
    clock = cpu_clock(server.pids)
    before_s = clock() + time.process_time()
    export(path)
    used_s = time.process_time() + clock() - before_s
    if (found := path.read_bytes().count(b"note/")) != count:
        raise BenchmarkError(f"the export has {found} keys instead of {count}")
    return used_s * 1000


def measure(run: Run) -> Iterator[Row]:
    notes, path = _notes(200 if run.quick else 10_000), run.directory / "export"
    node = run.enter(SingleNode(run.directory / "node"))
    _fill_node(node, notes)
    exports: dict[str, tuple[Server, Callable[[Path], None]]] = {
        STATEHOUSE: (node, partial(_dump, node))
    }
    if server := start_peers(run, ("postgresql",)).get(POSTGRESQL):
        connection = run.enter(psycopg.connect(server.address, autocommit=True))
        _fill_table(connection, notes)
        exports[POSTGRESQL] = server, partial(_copy, connection)

    def sample(system: str) -> dict[str, float]:
        if system == STATEHOUSE:
            node.restart()  # PostgreSQL keeps running, and keeps its buffers.
        return {name: _time_ms(*exports[system], path, len(notes)) for name in ("first", "next")}

    _dump(node, path)  # Loads the command's modules.
    samplers = {system: partial(sample, system) for system in exports}
    samples = run.paired(samplers, at_full_load=True)
    title = f"Dump of {len(notes):,} keys"
    yield Row(f"{title} that are in the pool", "ms", samples["next"], Target(6, POSTGRESQL))
    yield Row(f"{title}, as the first read after a restart", "ms", samples["first"])
