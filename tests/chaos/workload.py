"""A client process of a chaos run: several clients that perform and record random operations.

    python -m tests.chaos.workload ENDPOINTS_FILE DIR PROCESS CLIENTS SEED OPERATIONS_PER_SECOND

Runs until standard input closes. The history is written to DIR/history-pPROCESS.jsonl, and errors
that no fault should cause to DIR/errors-pPROCESS.txt. PROCESS is a number.
"""

import random
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from tests.chaos.client import Client
from tests.checkers.history import Recorder

CLIENT_TIMEOUTS_S = (2.0, 4.0, 8.0)
RECONNECT_PROBABILITY = 0.002

Mix = tuple[tuple[str, int], ...]

WRITER: Mix = (
    ("write", 15),
    ("write_with_attributes", 15),
    ("write_several", 10),
    ("delete", 5),
    ("read_and_write", 10),
    ("write_if", 5),
    ("get", 22),
    ("get_many", 6),
    ("get_at", 4),
    ("get_stale", 4),
    ("scan", 3),
    ("find_and_get", 3),
    ("replay", 1),
)
"""The operations of most clients, with their weights."""

READER: Mix = (("get", 10), ("get_many", 3), ("scan", 1), ("find_and_get", 4))
"""The mix of each process's last client.

It never blocks on a commit, so it keeps reading from a deposed leader.
"""


def run_client(
    client: Client, mix: Mix, rng: random.Random, rate: float, stopped: threading.Event
) -> None:
    """Perform at most `rate` operations per second until stopped."""
    names, weights = zip(*mix, strict=True)
    actions: dict[str, Callable[[], None]] = {name: getattr(client, name) for name in names}
    next_s = time.monotonic()
    while not stopped.is_set():
        if rng.random() < RECONNECT_PROBABILITY:
            client.reconnect()
        actions[rng.choices(names, weights)[0]]()
        next_s = max(next_s + rng.expovariate(rate), time.monotonic() - 1.0)
        stopped.wait(next_s - time.monotonic())


def main(
    endpoints_file: Path, directory: Path, process: int, clients: int, seed: int, rate: float
) -> None:
    """Run the clients until standard input closes."""
    name = f"p{process}"
    recorder = Recorder(directory / f"history-{name}.jsonl")
    errors_file = directory / f"errors-{name}.txt"
    stopped = threading.Event()

    def run(number: int) -> None:
        rng = random.Random(f"{seed} {name} {number}")
        timeout_s = CLIENT_TIMEOUTS_S[number % len(CLIENT_TIMEOUTS_S)]
        mix = READER if number == clients - 1 else WRITER
        # Every other client, starting so that the READER of every other process is among them.
        follower_reads = (process + number) % 2 == 1
        try:
            client = Client(
                f"{name}.{number}",
                endpoints_file,
                timeout_s,
                rng,
                recorder,
                follower_reads=follower_reads,
            )
            run_client(client, mix, rng, rate / clients, stopped)
            client.close()
        except Exception:
            with errors_file.open("a") as file:
                file.write(f"client {name}.{number}: {traceback.format_exc()}\n")

    threads = [threading.Thread(target=run, args=(number,)) for number in range(clients)]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    stopped.set()
    for thread in threads:
        thread.join()
    recorder.close()


if __name__ == "__main__":
    endpoints_file, directory, process, clients, seed, rate = sys.argv[1:]
    main(Path(endpoints_file), Path(directory), int(process), int(clients), int(seed), float(rate))
