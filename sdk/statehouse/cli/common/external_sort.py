"""Sorts more lines than fit in memory: a merge sort of runs in temporary files.

The lines go to a file as they arrive. Only their sort values and offsets are sorted, a run at a
time, so the merge needs one such entry for each run, however long the lines are.
"""

import heapq
import json
from collections.abc import Callable, Iterable, Iterator
from tempfile import TemporaryFile
from typing import IO, Any, Final

_RUN_BYTES: Final = 8 * 1024 * 1024
_ENTRY_OVERHEAD_BYTES: Final = 500
"""About the memory of an entry's objects and of its key."""


def sorted_lines(lines: Iterable[tuple[Any, str]], key: Callable[[Any], Any]) -> Iterator[str]:
    """Yield lines by the `key` of the JSON value that each comes with. The sort is stable.

    No line may contain a line feed. Only this user can read the files, and the operating system
    removes them even after a crash.
    """

    def key_of(entry: bytes) -> tuple[Any, int]:
        value, offset = json.loads(entry)
        return key(value), offset

    with TemporaryFile() as texts, TemporaryFile() as entries:
        runs = []
        for run in _runs(lines, texts):
            start = entries.tell()
            entries.writelines(sorted(run, key=key_of))
            runs.append(_lines_between(entries, start, entries.tell()))
        for _, offset in heapq.merge(*(map(key_of, run) for run in runs)):
            texts.seek(offset)
            yield texts.readline().decode().removesuffix("\n")


def _runs(lines: Iterable[tuple[Any, str]], texts: IO[bytes]) -> Iterator[list[bytes]]:
    """Write the lines to a file, and yield their entries in unsorted runs."""
    run, run_bytes = [], 0
    for value, line in lines:
        entry = f"{json.dumps([value, texts.tell()])}\n".encode()
        texts.write(f"{line}\n".encode())
        run.append(entry)
        run_bytes += len(entry) + _ENTRY_OVERHEAD_BYTES
        if run_bytes >= _RUN_BYTES:
            yield run
            run, run_bytes = [], 0
    yield run


def _lines_between(file: IO[bytes], position: int, end: int) -> Iterator[bytes]:
    while position < end:
        file.seek(position)  # The other runs are read from the same file.
        line = file.readline()
        position += len(line)
        yield line
