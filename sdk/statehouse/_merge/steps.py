"""Plans the commits of a merge, and the labels that record what was merged."""

from collections.abc import Iterable, Mapping
from itertools import zip_longest
from typing import Final, NamedTuple

from statehouse._merge.ancestry import Ancestor, Ancestry, KeyRange, label_name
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


class MergeStep(NamedTuple):
    """One commit of a merge."""

    written: tuple[MergedKey, ...]
    labels: tuple[LabelChange, ...]
    """The labels to set. A commit_ts of 0 deletes the label."""


def merge_steps(
    written: tuple[MergedKey, ...],
    source: Ancestry,
    target: Ancestry,
    keys: KeyRange,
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
    ancestors = _new_ancestors(source, target, keys)
    replaced = [name for name, old in target.merged.items() if _is_replaced(name, old, ancestors)]
    capacity = TRANSACTION_OPERATIONS_MAX - len(ancestors) - len(replaced) - reserved
    if atomic:
        _check_capacity(len(written), capacity)
        chunks = [written]
    else:
        _check_capacity(1, capacity - len(ancestors))
        # An operation and its precondition each name the namespace, the agent and the key.
        names_bytes = 2 * len((namespace + target.ancestors[0].state.agent_id).encode())
        overhead_bytes = names_bytes + _KEY_OVERHEAD_BYTES
        chunks = _chunks(written, capacity - len(ancestors), overhead_bytes, attachments or {})
    steps = []
    previous_ancestors: dict[str, Ancestor] = {}
    for chunk, next_chunk in zip_longest(chunks, chunks[1:]):
        if next_chunk:
            end = _separator(chunk[-1].key, next_chunk[0].key)
            current_ancestors = _clip_ancestors(ancestors.values(), KeyRange(keys.start, end))
            obsolete = [name for name in previous_ancestors if name not in current_ancestors]
        else:
            current_ancestors = ancestors
            obsolete = [
                name for name in (*replaced, *previous_ancestors) if name not in current_ancestors
            ]
        labels = [
            LabelChange(name, ancestor.state.commit_ts)
            for name, ancestor in current_ancestors.items()
        ]
        labels += [LabelChange(name, 0) for name in obsolete]
        steps.append(MergeStep(chunk, tuple(labels)))
        previous_ancestors = current_ancestors
    return steps


def _new_ancestors(source: Ancestry, target: Ancestry, keys: KeyRange) -> dict[str, Ancestor]:
    """Return the ancestors that only the source contains, by the name of the label to set."""
    target_id = target.ancestors[0].state.agent_id
    ancestors = _clip_ancestors(source.ancestors, keys).items()
    return {
        name: ancestor
        for name, ancestor in ancestors
        if ancestor.state.agent_id != target_id and not target.contains(ancestor)
    }


def _clip_ancestors(ancestors: Iterable[Ancestor], keys: KeyRange) -> dict[str, Ancestor]:
    """Clip the ancestors to a range. If two have the same label, keep the later one."""
    clipped: dict[str, Ancestor] = {}
    for state, ancestor_keys in ancestors:
        overlap = ancestor_keys.overlap(keys)
        if overlap is not None:
            ancestor = Ancestor(state, overlap)
            name = label_name(ancestor)
            clipped[name] = max(
                ancestor,
                clipped.get(name, ancestor),
                key=lambda candidate: candidate.state.commit_ts,
            )
    return clipped


def _is_replaced(name: str, old: Ancestor, ancestors: Mapping[str, Ancestor]) -> bool:
    return name not in ancestors and any(ancestor.includes(old) for ancestor in ancestors.values())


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
    advice = "merge with atomic=False, or one prefix= at a time"
    if capacity < 1:
        advice = (
            "too many agents were merged into the source since the last merge: merge an earlier"
            " source_at= first"
        )
    raise TooLargeError(
        f"the merge writes {count} keys, but in addition to its labels a transaction holds at"
        f" most {capacity} (transaction_operations_max); {advice}",
        "transaction_operations_max",
        TRANSACTION_OPERATIONS_MAX,
        count + TRANSACTION_OPERATIONS_MAX - capacity,
    )
