"""Plans the commits of a merge, and the labels that record what was merged."""

from collections.abc import Mapping
from itertools import zip_longest
from typing import Final, NamedTuple

from statehouse._client.algorithms.merge.ancestry import Ancestor, KeyRange, label_name
from statehouse._values import codec
from statehouse._values.embedding import Attached
from statehouse.errors import TooLargeError
from statehouse.limits import PART_BYTES_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_OPERATIONS_MAX
from statehouse.models.diff import ABSENT
from statehouse.models.events import LabelChange
from statehouse.models.merge import MergedKey

_STEP_BYTES_MAX: Final = TRANSACTION_BYTES_MAX // 2
"""A commit takes no more keys once it has reached this size. It still fits in a transaction,
because its last value adds at most a third of the transaction limit, and a large value starts a
new commit.
"""

_KEY_OVERHEAD_BYTES: Final = 64
SPLIT_ADVICE: Final = "merge with atomic=False (--no-atomic), or one prefix= (--prefix) at a time"


class MergeStep(NamedTuple):
    """One commit of a merge."""

    written: tuple[MergedKey, ...]
    labels: tuple[LabelChange, ...]
    """The labels to set. A commit_ts of 0 deletes the label."""


def merge_steps(
    written: tuple[MergedKey, ...],
    source: Ancestor,
    target_id: str,
    earlier_merges: Mapping[str, Ancestor],
    *,
    namespace: str,
    atomic: bool,
    attachments: Mapping[str, bytes] | None = None,
    reserved: int = 0,
) -> list[MergeStep]:
    """Plan the commits that write these keys in order, and so merge the whole range.

    Each commit labels only the keys merged so far, so an interrupted merge can be resumed. It
    leaves room for `reserved` other operations. Raises TooLargeError.
    """
    replaced = [name for name, old in earlier_merges.items() if source.includes(old)]
    capacity = TRANSACTION_OPERATIONS_MAX - len({label_name(source), *replaced}) - reserved
    if atomic:
        _check_capacity(len(written), capacity)
        chunks = [written]
    else:
        capacity -= 1  # Each commit also deletes the label of the one before.
        _check_capacity(1, capacity)
        # An operation and its precondition each name the namespace, the agent and the key.
        overhead_bytes = 2 * len((namespace + target_id).encode()) + _KEY_OVERHEAD_BYTES
        chunks = _chunks(written, capacity, overhead_bytes, attachments or {})
    steps = []
    previous: list[str] = []
    for chunk, next_chunk in zip_longest(chunks, chunks[1:]):
        if next_chunk:
            end = _separator(chunk[-1].key, next_chunk[0].key)
            name = label_name(Ancestor(source.state, KeyRange(source.keys.start, end)))
            obsolete = previous
        else:
            name = label_name(source)
            obsolete = sorted({*previous, *replaced} - {name})
        deletions = [LabelChange(old, 0) for old in obsolete]
        steps.append(MergeStep(chunk, (LabelChange(name, source.state.commit_ts), *deletions)))
        previous = [name]
    return steps


def _chunks(
    written: tuple[MergedKey, ...],
    capacity: int,
    overhead_bytes: int,
    attachments: Mapping[str, bytes],
) -> list[tuple[MergedKey, ...]]:
    chunks: list[tuple[MergedKey, ...]] = []
    start = size_bytes = 0
    for index, merged in enumerate(written):
        value_bytes = 0
        if merged.value is not ABSENT:
            value = Attached(merged.value, attachments.get(merged.key, b""))
            value_bytes = codec.encode(value).size_bytes
        is_full = index - start == capacity or size_bytes >= _STEP_BYTES_MAX
        if is_full or (value_bytes > PART_BYTES_MAX and index > start):
            chunks.append(written[start:index])
            start, size_bytes = index, 0
        size_bytes += overhead_bytes + 2 * len(merged.key.encode()) + value_bytes
    return [*chunks, written[start:]]


def _separator(last: str, next_key: str) -> str:
    """Return the shortest prefix of `next_key` that sorts after `last`."""
    return next(next_key[:end] for end in range(1, len(next_key) + 1) if next_key[:end] > last)


def _check_capacity(count: int, capacity: int) -> None:
    if count <= capacity:
        return
    raise TooLargeError(
        f"the merge writes {count} keys, but in addition to its labels a transaction holds at"
        f" most {capacity} (transaction_operations_max); {SPLIT_ADVICE}",
        "transaction_operations_max",
        TRANSACTION_OPERATIONS_MAX,
        count + TRANSACTION_OPERATIONS_MAX - capacity,
    )
