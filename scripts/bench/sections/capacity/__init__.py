"""Measures one node with a large store: latency, memory and maintenance operations.

    scripts/bench.py capacity --gigabytes 20 --store DIRECTORY

It needs free disk space of 2.4 times that size, plus the node's disk reserve. DIRECTORY keeps the
data and the results of each finished phase, so the same command resumes an interrupted run.
"""

import argparse
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from statehouse_server.node.disk import reserve_bytes_of

from scripts.arguments import nonempty_path
from scripts.bench import machine
from scripts.bench.errors import BenchmarkError
from scripts.bench.results import Report, Row
from scripts.bench.run import Run, log
from scripts.bench.sections.capacity.dataset import Dataset
from scripts.bench.sections.capacity.phases import PHASES, Setup
from scripts.bench.sections.capacity.store import Store

_SPACE_FACTOR: Final = 1.2
"""Disk space per byte of values for one copy of the store, with headroom for compactions."""
_SMALL_FRACTION: Final = 1000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    option = parser.add_argument_group("capacity").add_argument
    option("--gigabytes", type=float, help="size of the store (default: 20; with --quick, 0.2)")
    option(
        "--store",
        type=nonempty_path,
        metavar="DIRECTORY",
        help="directory to keep or reuse the store in",
    )
    option(
        "--phases",
        nargs="+",
        choices=PHASES,
        help="phases to run (default: those without saved results)",
    )
    option("--readers", type=int, help="concurrent readers (default: 1000; with --quick, 100)")
    option("--cache-size-mib", type=int, help="block cache size (default: the node's default)")


def measure(run: Run) -> Iterator[Row]:
    options = run.options
    directory = options.store or run.directory
    size_bytes = int((options.gigabytes or (0.2 if run.quick else 20)) * 1e9)
    settings = ["--cache-size-mib", str(options.cache_size_mib)] if options.cache_size_mib else []
    large = Store(directory / "large", Dataset.of_size(size_bytes), settings)
    small = Store(directory / "small", Dataset.of_size(size_bytes // _SMALL_FRACTION), settings)
    if not large.is_filled():
        _require_space(directory, int(2 * _SPACE_FACTOR * size_bytes))
    setup = Setup(run, large, small, options.readers or (100 if run.quick else 1000))
    for store in (large, small):
        run.enter(store)
    for name, phase in PHASES.items():
        file = directory / f"{name}.json"
        if name in options.phases if options.phases else not file.exists():
            log(f"capacity: {name}")
            environment = machine.describe(directory)
            large.start()
            Report(list(phase(setup)), environment, run.rounds, run.quick).save(file)
        if file.exists():
            report = Report.load(file)
            # A resumed run reports the conditions of its measurements, not the current ones.
            if "busy" not in run.versions.values():
                run.versions.update(report.environment)
            yield from report.rows


def _require_space(directory: Path, size_bytes: int) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    needed_bytes = size_bytes + reserve_bytes_of(directory)
    free_bytes = shutil.disk_usage(directory).free
    if free_bytes < needed_bytes:
        raise BenchmarkError(
            f"{needed_bytes / 1e9:.1f} GB are needed in {directory}, and {free_bytes / 1e9:.1f} GB "
            "are free; choose another --store, or fewer --gigabytes"
        )
