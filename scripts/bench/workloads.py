"""The workloads: kind of operation, number of callers and value size."""

from dataclasses import dataclass

COMMIT = "commit"
GET = "get"
GET_AT = "as-of get"
MIXED = "get and commit"
REPLAY = "replay"
KINDS = (COMMIT, GET, GET_AT, MIXED, REPLAY)

CALLERS = (1, 16, 64, 256)
SMALL_BYTES = 200
LARGE_BYTES = 4096
THREADS = 16


@dataclass(frozen=True, slots=True)
class Workload:
    """An operation to repeat. `callers` are asyncio tasks, or threads if `threads` is set."""

    kind: str
    callers: int = 1
    value_bytes: int = SMALL_BYTES
    threads: bool = False

    def __str__(self) -> str:
        if self.kind == REPLAY:
            return REPLAY
        callers = "caller" if self.callers == 1 else "threads" if self.threads else "callers"
        size = "" if self.value_bytes == SMALL_BYTES else f", {self.value_bytes:,} B"
        return f"{self.kind}, {self.callers} {callers}{size}"


EVERYTHING = (
    *(Workload(COMMIT, callers) for callers in CALLERS),
    Workload(COMMIT, THREADS, threads=True),
    Workload(COMMIT, 1, LARGE_BYTES),
    Workload(COMMIT, 64, LARGE_BYTES),
    *(Workload(GET, callers) for callers in CALLERS),
    Workload(GET_AT, 1),
    Workload(GET_AT, 64),
    Workload(MIXED, 64),
    Workload(REPLAY),
)

QUICK = (
    *(Workload(COMMIT, callers) for callers in CALLERS),
    Workload(COMMIT, THREADS, threads=True),
    Workload(COMMIT, 64, LARGE_BYTES),
    Workload(GET, 1),
    Workload(GET, 64),
    Workload(GET_AT, 1),
    Workload(REPLAY),
)


def chosen(workloads: tuple[Workload, ...], callers: tuple[int, ...]) -> tuple[Workload, ...]:
    """Filter the workloads by number of callers; keep all if `callers` is empty."""
    return tuple(workload for workload in workloads if not callers or workload.callers in callers)
