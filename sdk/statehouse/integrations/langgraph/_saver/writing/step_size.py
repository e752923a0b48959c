"""Explains in LangGraph's terms why a step does not fit in a transaction."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from statehouse import TooLargeError, TransactionAbortedError
from statehouse.integrations.langgraph._format.chunks import chunk_prefixes
from statehouse.integrations.langgraph._format.layout import SENDS, GraphKeys, Packed, stored_writes

_SIZE_LIMITS: Final = ("upload_bytes_max", "value_bytes_max")
_MIB: Final = 1024 * 1024

_ADVICE_FOR_SENDS: Final = (
    "That channel holds the step's Sends, each with its own copy of its argument. Give each Send"
    " only what its node needs, such as an id, instead of the whole state"
)
_ADVICE: Final = (
    "Keep images and files in a store or on disk, with only their ids in the state, or add them"
    ' over several steps, without durability="exit". If the step added little, it changed an early'
    " item of a large value, or the value is encrypted or is no list or dict. All that follows the"
    " change is then stored again: remove old items in the same update, or use a new thread"
)


@contextmanager
def explaining_limit(graph: GraphKeys, sizes: Callable[[], Counter[str]]) -> Iterator[None]:
    """Raise a TooLargeError that names the thread and the channel, if a commit has too many bytes.

    `sizes` returns the bytes that the commit writes to each channel. It is called only then.
    """
    try:
        yield
    except (TooLargeError, TransactionAbortedError) as error:
        cause = error.cause if isinstance(error, TransactionAbortedError) else error
        if not isinstance(cause, TooLargeError) or cause.limit_name not in _SIZE_LIMITS:
            raise
        if not (by_channel := sizes()):
            raise
        ((channel, size_bytes),) = by_channel.most_common(1)
        message = (
            f"thread {graph.thread}: a step would store {by_channel.total() / _MIB:.1f} MiB, and"
            f" the limit is {cause.maximum // _MIB} MiB. The channel {channel!r} has"
            f" {size_bytes / _MIB:.1f} MiB of that. This write was not stored, and the earlier"
            f" checkpoints are intact. {_ADVICE_FOR_SENDS if channel == SENDS else _ADVICE}"
        )
        raise TooLargeError(message, cause.limit_name, cause.maximum, cause.actual) from None


def of_chunks(graph: GraphKeys, names: Iterable[str], chunks: Mapping[str, bytes]) -> Counter[str]:
    """Return how many bytes each channel has in chunks that are given by key."""
    sizes = Counter[str]()
    for name in names:
        prefixes = tuple(chunk_prefixes(graph.channel(name)))
        sizes[name] = sum(len(data) for key, data in chunks.items() if key.startswith(prefixes))
    return sizes


def of_writes(packed: Iterable[Packed]) -> Counter[str]:
    """Return how many bytes a task has written to each channel."""
    sizes = Counter[str]()
    for write in stored_writes(packed):
        sizes[write.channel] += len(write.value.data)
    return sizes
