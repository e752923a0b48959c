"""The failover benchmark's client process: commits until its standard input closes.

    python -m scripts.bench.failover_client SYSTEM ADDRESSES

Prints a line after the first acknowledged commit, and on exit the monotonic time of every
acknowledgement.
"""

import asyncio
import importlib
import json
import sys
import time

from scripts.bench.client import value_of
from scripts.bench.workloads import SMALL_BYTES

CALLERS = 4


async def run(system: str, addresses: str) -> None:
    """Commit until standard input closes."""
    module = importlib.import_module(f"scripts.bench.clients.{system}")
    acknowledged_s: list[float] = []
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin, stopped.set)
    async with module.FailoverClient(addresses) as client:

        async def caller(number: int) -> None:
            while not stopped.is_set():
                await client.commit(f"failover/{number}", value_of(SMALL_BYTES))
                if not acknowledged_s:
                    print("committed", flush=True)
                acknowledged_s.append(time.monotonic())

        await asyncio.gather(*(caller(number) for number in range(CALLERS)))
    print(json.dumps(acknowledged_s))


if __name__ == "__main__":
    asyncio.run(run(*sys.argv[1:]))
