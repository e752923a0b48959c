"""Reads the labels that `tag_thread` had given a thread at earlier commits."""

from bisect import bisect_right
from collections.abc import Sequence

from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import (
    FRAMEWORK,
    LABELS,
    UNINDEXED,
    Labels,
    grouped,
    merged_labels,
)
from statehouse.conversations.model import Placeholder
from statehouse.models.events import AttributesChange


async def labels_at_commits(source: Source, commits: Sequence[int]) -> list[Labels | None]:
    """Return a thread's labels at each commit, or None if they were erased, trimmed or not set."""
    changed_at: list[int] = []
    history: list[dict[str, list[str]]] = [{}]
    for event in await source.events(prefix="", since=None):
        for operation in event.operations:
            if isinstance(operation.system_change, AttributesChange):
                changed_at.append(event.commit_ts)
                history.append(grouped(operation.system_change.attributes))
    attributes = {at: history[bisect_right(changed_at, at)] for at in commits}

    unindexed = [at for at in attributes if UNINDEXED in attributes[at]]
    scans = await source.scan([source.prefix(LABELS, at=at) for at in unindexed])
    stored = dict(zip(unindexed, scans, strict=True))
    labels: list[Labels | None] = []
    for at in commits:
        rows = stored.get(at, [])
        if FRAMEWORK not in attributes[at] or isinstance(rows, Placeholder):
            labels.append(None)
        else:
            labels.append(merged_labels(attributes[at], rows))
    return labels
