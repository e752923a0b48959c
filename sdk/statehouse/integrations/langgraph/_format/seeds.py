"""Decides at which commit the chunks of a `DeltaChannel`'s snapshot are read.

A delta channel is rebuilt from its *seed*, the snapshot in an ancestor. The seed's record says how
many chunks it has, and that always fits the chunks as of the record's own commit. So that commit
comes first.

A descendant that finds those chunks replaced stores them again, and says so in `RESTORED_SEEDS`.
Such a copy is only the fallback for chunks that retention has trimmed, because it may not fit. An
erasing `prune` up to 0.13.0 rewrites the record, and cuts the value in other places:

    commit 5    the seed, in the chunks A, B and C
    commit 8    a turn stores A, B and C again
    commit 9    the prune rewrites the seed, as one chunk ABC

The new record would find only A at commit 8, so a copy that is older than the record is never read.
A saver of 0.9.0 could also store A, B and C after commit 9, so a reader must check a newer copy.
"""

from collections.abc import Iterable


def seed_commits(recorded_at: int, restored_at: Iterable[int]) -> list[int]:
    """Return the commits at which to look for a seed's chunks. The first that has them all counts.

    Args:
        recorded_at: The commit of the seed's record.
        restored_at: The commits of its descendants that stored it again, in any order.
    """
    copies = [commit_ts for commit_ts in restored_at if commit_ts > recorded_at]
    return [recorded_at, *sorted(copies, reverse=True)]
