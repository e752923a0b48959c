"""Finds the checkpoints of a graph that are not ancestors of its latest one.

Checkpoints form a tree. An edit or a regeneration continues from an earlier checkpoint, and two
concurrent runs continue from the same one. LangGraph loads the checkpoint with the highest id, so
that one's ancestors are the current branch, and every other branch is abandoned:

    A - B - C - F - G      the current branch
            |
            D - E          abandoned when the answer after C was regenerated

A checkpoint names only its parent, so finding all descendants of a page would take a scan of
everything after it. But ids increase with time. So a page gets the abandoned checkpoints that were
created during its own part of the current branch: a page with F has D and E. Each of them is then
on exactly one page, which is nearly always the page on which it branches off.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from statehouse.integrations.langgraph._decoder.changes import Edge
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader

_LOOKBACK_CHECKPOINTS: Final = 100
"""A concurrent run can commit a step some time after the checkpoint that started it."""


async def abandoned_branches(
    reader: GraphReader, page: Sequence[Edge], *, is_latest_page: bool
) -> list[list[Edge]]:
    """Return the edges of each abandoned branch of a page of the current branch.

    A branch that leaves another abandoned branch is listed after that one.
    """
    first_parent, _ = page[0]
    _, last = page[-1]
    ids = await reader.checkpoint_ids(
        after=first_parent.id if first_parent else "",
        before=None if is_latest_page else last.id,
        expected_count=len(page),
    )
    current_ids = {child.id for _, child in page}
    references = [(name, reader.source.commit_ts) for name in ids if name not in current_ids]
    unassigned: dict[str, Checkpoint] = {}
    for checkpoint in await reader.checkpoints(references):
        # Without its record, a checkpoint has no parent and no messages to show.
        if not checkpoint.loss:
            unassigned[checkpoint.id] = checkpoint

    # The newest checkpoint that is left has no child that is left, so a branch ends with it.
    branches = []
    for name in sorted(unassigned, reverse=True):
        if name in unassigned:
            branches.append(await _edges_of(reader, _pop_ancestry(unassigned, name)))
    return branches


async def is_one_chain(reader: GraphReader, *, expected_count: int) -> bool:
    """Return whether each checkpoint is the child of the one before it. No message is read."""
    ids = await reader.checkpoint_ids(after="", before=None, expected_count=expected_count)
    checkpoints = await reader.checkpoints(
        [(name, reader.source.commit_ts) for name in sorted(ids)]
    )
    return all(child.parent_id == parent.id for parent, child in pairwise(checkpoints))


async def may_have_branched(reader: GraphReader, since: int) -> bool:
    """Return False if the checkpoints alone show that no step since a commit is abandoned."""
    head = await reader.latest(1)
    if head is None:
        return False
    recent = await reader.ancestry(head, None, since)
    chain = await reader.ancestry(head, len(recent) + _LOOKBACK_CHECKPOINTS)
    for parent, child in pairwise(chain):
        # A new input discards the results of the tasks that ran after the last checkpoint.
        if child.source in ("input", "fork") and parent.may_start_tasks:
            return True
    after = chain[0].id if chain[0].parent_id else ""
    ids = await reader.checkpoint_ids(after=after, before=None, expected_count=len(chain))
    return not {checkpoint.id for checkpoint in chain}.issuperset(ids)


def _pop_ancestry(checkpoints: dict[str, Checkpoint], name: str) -> list[Checkpoint]:
    """Remove a checkpoint and its ancestors from a dict, and return them, oldest first."""
    chain = [checkpoints.pop(name)]
    while chain[-1].parent_id is not None and chain[-1].parent_id in checkpoints:
        chain.append(checkpoints.pop(chain[-1].parent_id))
    chain.reverse()
    return chain


async def _edges_of(reader: GraphReader, chain: list[Checkpoint]) -> list[Edge]:
    first = chain[0]
    parent = None
    if first.parent_id is not None:
        (parent,) = await reader.checkpoints([(first.parent_id, reader.source.commit_ts)])
    return [(parent, first), *pairwise(chain)]
