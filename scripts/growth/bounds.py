"""The bounds that scripts/growth.py checks. Each function yields its violations as text."""

from collections.abc import Iterator

from scripts.growth.client_latency import Latencies
from scripts.growth.clusters import Join
from scripts.growth.interference import BackupImpact, ReplayImpact
from scripts.growth.overheads import Overheads
from scripts.growth.startup import Start
from scripts.growth.trimming import TrimImpact

COST_FACTOR_MAX = 1.5
START_S_MAX = 5.0
CLI_CPU_MS_MAX = 800.0
SCRAPE_CPU_MS_MAX = 5.0
IDLE_MEMORY_MIB_MAX = 250.0
SLOWDOWN_MAX = 0.30
JOIN_MEGABYTES_PER_SECOND_MIN = 50.0
BACKUP_S_MAX = 60.0
ELECTION_S = 1.0
"""The minimum election timeout; see Timing."""


def costs(small: Latencies, large: Latencies) -> Iterator[str]:
    """Check that no operation is much slower in the larger store."""
    for name, before, after in zip(Latencies._fields, small, large, strict=True):
        if after > before * COST_FACTOR_MAX:
            yield f"{name} grew from {before:.1f} to {after:.1f}, more than {COST_FACTOR_MAX} times"


def start(result: Start) -> Iterator[str]:
    if result.seconds > START_S_MAX:
        yield f"startup took {result.seconds:.1f} s, more than {START_S_MAX}"
    if result.memory_mib > IDLE_MEMORY_MIB_MAX:
        yield f"the idle node uses {result.memory_mib:.0f} MiB, more than {IDLE_MEMORY_MIB_MAX:.0f}"


def overheads(result: Overheads) -> Iterator[str]:
    if result.cli_ms > CLI_CPU_MS_MAX:
        yield f"statehousectl used {result.cli_ms:.0f} ms of CPU, more than {CLI_CPU_MS_MAX:g}"
    if result.scrape_ms > SCRAPE_CPU_MS_MAX:
        yield f"a scrape used {result.scrape_ms:.1f} ms of CPU, more than {SCRAPE_CPU_MS_MAX:g}"


def slowdown(result: ReplayImpact | BackupImpact | TrimImpact) -> float:
    """Return the fraction of commit throughput lost to a concurrent operation."""
    return 1 - result.concurrent / result.baseline


def check_slowdown(
    operation: str, result: ReplayImpact | BackupImpact | TrimImpact
) -> Iterator[str]:
    if slowdown(result) > SLOWDOWN_MAX:
        yield f"{operation} slowed commits by {slowdown(result):.0%}, more than {SLOWDOWN_MAX:.0%}"


def backup(result: BackupImpact) -> Iterator[str]:
    """Check a backup of one gigabyte."""
    yield from check_slowdown("a backup", result)
    if result.seconds > BACKUP_S_MAX:
        yield f"the backup took {result.seconds:.0f} s, more than {BACKUP_S_MAX:.0f}"


def join(result: Join) -> Iterator[str]:
    if result.megabytes_per_second < JOIN_MEGABYTES_PER_SECOND_MIN:
        yield (
            f"the snapshot was transferred at {result.megabytes_per_second:.0f} MB/s, less than "
            f"{JOIN_MEGABYTES_PER_SECOND_MIN:.0f}"
        )
    if result.silence_s >= ELECTION_S or result.terms:
        yield (
            f"the leader was unresponsive for {result.silence_s:.2f} s and there were "
            f"{result.terms} elections; expected none"
        )
