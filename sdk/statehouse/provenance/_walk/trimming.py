"""Finds out whether retention has removed history that a walk needed, and until when.

A retention rule that has trimmed nothing does not make a trace incomplete. Nor does trimming of
commits from before the fact first appeared, unless they belong to a thread between the start and an
origin. Trimming of any later commit does, because that commit may have read or copied the fact.
"""

from statehouse.provenance._walk.walk import Walk


async def note_trimmed_history(walk: Walk) -> None:
    """Add the gap `retention` if the walk may have missed something, and give it a date."""
    history, gaps = walk.cache.history, walk.cache.gaps
    threads = dict.fromkeys(turn.thread for turn in walk.backward.turns)
    namespaces = walk.cache.searched_namespaces | {thread.namespace for thread in threads}
    commits = [point.commit_ts for point in walk.backward.origins.values()]
    commits += [version.commit_ts for version in walk.forward.followed]

    for namespace in sorted(namespaces):
        trimmed = await history.trimmed(namespace)
        if trimmed is None:
            continue
        if trimmed.complete_from > min(commits, default=0):
            gaps.add("retention")
        if trimmed.complete_since is not None:
            gaps.note_trimmed_before(trimmed.complete_since)
    for thread in threads:
        if await history.trimmed(*thread) is not None:
            gaps.add("retention", thread.agent_id)
