"""A process with many clients, each of which reads random messages over its own connection.

usage: python -m scripts.bench.sections.capacity.readers ADDRESS THREADS CLIENTS READS_PER_CLIENT

Prints "done" after the last read, and stays connected until its standard input is closed.
"""

import asyncio
import random
import sys
from contextlib import AsyncExitStack
from typing import Final

from scripts.bench.sections.capacity.dataset import NAMESPACE, Dataset
from statehouse import AsyncStatehouse

_TIMEOUT_S: Final = 120.0


async def _read(client: AsyncStatehouse, dataset: Dataset, count: int) -> None:
    rng = random.Random()
    for _ in range(count):
        agent_id, key = dataset.random_message(rng)
        record = await client.get_state(agent_id, key)
        if not record.version:
            raise LookupError(f"{agent_id} has no key {key}")


async def _main(address: str, threads: int, client_count: int, reads_per_client: int) -> None:
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(
                AsyncStatehouse(address, NAMESPACE, _TIMEOUT_S, credentials="")
            )
            for _ in range(client_count)
        ]
        dataset = Dataset(threads)
        # One process cannot open a thousand connections at once within the connect timeout.
        for client in clients:
            await _read(client, dataset, 1)
        await asyncio.gather(*(_read(client, dataset, reads_per_client) for client in clients))
        print("done", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], *map(int, sys.argv[2:])))
