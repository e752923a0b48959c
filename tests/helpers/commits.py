"""Checks of what a test has committed, which hold on a node that other tests share.

The head of such a node can move at any time, as when the lease of an earlier test expires.
"""

from statehouse import ReplayEvent, Statehouse


def commits_after(client: Statehouse, commit_ts: int) -> list[ReplayEvent]:
    """Return the later commits in the client's namespace."""
    return list(client.replay(start_ts=commit_ts + 1))


def assert_nothing_written(client: Statehouse, *, after: int) -> None:
    """Fail if the client's namespace has a commit after this commit_ts."""
    commits = commits_after(client, after)
    assert not commits, f"written in {client.namespace} after commit {after}: {commits}"
