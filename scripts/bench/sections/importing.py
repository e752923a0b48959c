"""An import of `create_agent` threads from PostgreSQL, and its repeats.

The times are those of the command, without starting Python and loading its modules.
"""

import subprocess
import sys
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlencode

from psycopg.conninfo import conninfo_to_dict

from scripts.bench import checkout
from scripts.bench.errors import SkippedError
from scripts.bench.loads import support_threads
from scripts.bench.results import STATEHOUSE, Row
from scripts.bench.run import Run, log
from scripts.bench.servers import POSTGRESQL, start_peers
from scripts.bench.servers.statehouse import SingleNode

ROUNDS: Final = 2
TIMED_COMMAND: Final = """
import time, psycopg
from statehouse.integrations.importers.cli import main
from statehouse.integrations.langgraph._transfer.importer import store, threads
started_at = time.perf_counter()
try:
    main()
finally:
    print(time.perf_counter() - started_at)
"""


def _import_s(database: str, url: str, namespace: str) -> float:
    environment = checkout.environment() | {"STATEHOUSE_NAMESPACE": namespace}
    command = [sys.executable, "-P", "-c", TIMED_COMMAND, database, "--url", url]
    return float(subprocess.check_output(command, env=environment, text=True).split()[-1])


def measure(run: Run) -> Iterator[Row]:
    threads = 10 if run.quick else 200
    changed = max(threads // 100, 1)
    if not (peers := start_peers(run, ["postgresql"])):
        raise SkippedError("it needs PostgreSQL")
    address = peers[POSTGRESQL].endpoint()["address"]
    database = f"postgresql://?{urlencode(conninfo_to_dict(address))}"
    url = run.enter(SingleNode(run.directory / "node")).url
    saver, store = run.enter(support_threads.persistence(peers[POSTGRESQL].endpoint()))
    support_threads.write(saver, store, range(threads))
    bot = support_threads.SupportBot(saver, store)

    first_s, repeat_s, idle_ms = [], [], []
    for number in range(run.rounds):
        namespace = f"round-{number}"
        log(f"importing into {namespace}")
        first_s.append(_import_s(database, url, namespace))
        for thread in range(changed):
            bot.take_turn(thread, support_threads.turn_count(thread) + number)
        repeat_s.append(_import_s(database, url, namespace))
        idle_ms.append(1000 * _import_s(database, url, namespace) / threads)

    title = f"Import of {threads} threads"
    turns = sum(map(support_threads.turn_count, range(threads)))
    rates = [turns / time_s for time_s in first_s]
    yield Row(f"{title}: first import", "s", {STATEHOUSE: first_s})
    yield Row(f"{title}: repeat, {changed} changed", "s", {STATEHOUSE: repeat_s})
    yield Row(f"{title}: rate of the first", "turns/s", {STATEHOUSE: rates}, higher_is_better=True)
    yield Row(f"{title}: repeat, per unchanged thread and memory", "ms", {STATEHOUSE: idle_ms})
