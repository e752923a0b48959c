"""Runs something else just before one of the commits of a call."""

from contextlib import contextmanager
from itertools import count
from unittest.mock import patch

from statehouse._client.session.drivers import BlockingSession
from statehouse._client.session.session import Session

from statehouse import UnavailableError


@contextmanager
def before_commit(position, other):
    """Await `other()` before the commit with this index, and fail if there is no such commit."""
    unary, commits, is_pending = Session.unary, count(), True

    async def gated(session, method, *arguments, **options):
        nonlocal is_pending
        if method == "Commit" and next(commits) == position:
            is_pending = False
            await other()
        return await unary(session, method, *arguments, **options)

    with patch.object(Session, "unary", gated):
        yield
    assert not is_pending, f"the call made no commit {position}"


@contextmanager
def without_clean_up():
    """Let an exception stand for a crash, after which no blocking client cleans up."""
    with patch.object(BlockingSession, "detach"), patch.object(BlockingSession, "clean_up"):
        yield


async def outage():
    raise UnavailableError("no node answers")
