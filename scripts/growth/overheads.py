"""Measures fixed costs that do not depend on the store: a CLI command and a metrics scrape."""

import re
import resource
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import NamedTuple

from scripts.growth.processes import cpu_s
from tests.helpers.daemon import DAEMON, running

_CLI_RUNS = 10
_SCRAPES = 200


class Overheads(NamedTuple):
    """CPU milliseconds of `statehousectl version`, and of the node for one metrics scrape."""

    cli_ms: float
    scrape_ms: float


def measure(directory: Path) -> Overheads:
    """Measure against a new single node in `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    log = directory / "log"
    command = [*DAEMON, "--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0"]
    with running([*command, "--data", str(directory / "data")], log) as (process, address):
        (http_address,) = re.findall(r"http=(\S+)", log.read_text())
        cli_s = min(_cli_cpu_s(address) for _ in range(_CLI_RUNS))
        before_s = cpu_s(process.pid)
        for _ in range(_SCRAPES):
            with urllib.request.urlopen(f"http://{http_address}/metrics", timeout=60) as response:
                response.read()
        scrape_s = (cpu_s(process.pid) - before_s) / _SCRAPES
    return Overheads(cli_s * 1000, scrape_s * 1000)


def _cli_cpu_s(address: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-m", "statehouse.cli", "--url", address, "version"]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=60)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
