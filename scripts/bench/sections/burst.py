"""Many reads at once from one client that has paused, with its default timeout."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from scripts.bench.loads.key_value import PAUSE_S
from scripts.bench.results import STATEHOUSE, Row, Target
from scripts.bench.run import Run, log
from scripts.bench.servers import start_statehouse
from scripts.bench.timing import Timer
from statehouse import AsyncStatehouse, StatehouseError

KEYS: Final = 100


async def _get(client: AsyncStatehouse, number: int) -> Any:
    return await client.get(f"agent-{number}", "key")


async def _scan(client: AsyncStatehouse, number: int) -> Any:
    (state,) = await client.scan_prefix(f"agent-{number}", "")
    return state.value


async def _burst(url: str, read: Any, count: int) -> dict[str, float]:
    errors: Counter[str] = Counter()

    async def check(number: int) -> None:
        try:
            if await read(client, number) != number:
                raise RuntimeError("a read returned the wrong value")
        except StatehouseError as error:
            errors[type(error).__name__] += 1

    async with AsyncStatehouse(url, credentials="") as client:
        await asyncio.gather(*(client.put(f"agent-{n}", "key", n) for n in range(KEYS)))
        await asyncio.sleep(PAUSE_S)
        with Timer() as timer:
            await asyncio.gather(*(check(number % KEYS) for number in range(count)))
    if errors:
        log(f"errors: {dict(errors)}")
    return {"failed": errors.total(), "duration_s": timer.seconds}


def _sample(url: str, read: Any, count: int) -> dict[str, float]:
    return asyncio.run(_burst(url, read, count))


def measure(run: Run) -> Iterator[Row]:
    url, count = start_statehouse(run).url, 1000 if run.quick else 10_000
    for name, read in (("gets", _get), ("scans", _scan)):
        samples = run.paired({STATEHOUSE: partial(_sample, url, read, count)}, at_full_load=True)
        title = f"{count:,} concurrent {name} after a pause"
        failed = sum(samples["failed"][STATEHOUSE])
        yield Row.single(f"{title}: failures in all rounds", "", failed, Target(0))
        yield Row(f"{title}: time for all", "s", samples["duration_s"])
