"""Commits a decision, reruns it, and reads the result."""

import pytest
from statehouse.errors import RerunError

WORDS = ("roof", "flood", "car", "glass", "fire", "theft", "hail", "pipe")


def commit(client, fn, **metadata):
    with client.begin_transaction(**metadata) as tx:
        fn(tx)
    return tx.commit_ts


def rerun(client, commit_ts, fn, **options):
    (run,) = client.rerun([commit_ts], lambda tx, _: fn(tx), **options)
    return run


def changes(run):
    return {(diff.agent_id, change.key) for diff in run.diffs for change in diff.keys}


def assert_refused(run, reason):
    for outcome in ("result", "diffs"):
        with pytest.raises(RerunError, match=reason):
            getattr(run, outcome)
