"""Recognizes, before it is proposed, a transaction that an erasure has already doomed.

A rejected transaction is in the log like any other, with its values. Those of a writer that read
an agent before its erasure are likely to be the erased ones, and would return to every member's
disk after the erasure was confirmed. So the leader rejects such a transaction without the log.

The parts of its large values are refused for the same reason.

That is safe because an `unchanged_since` that has failed can never hold again. An earlier attempt
of the same commit has either been applied, and has a stored result, or will be rejected too. No
result of applying the log changes, so this needs no feature level. The conflict is not stored
either, and the error says so, because retry keys must not give up an op id that can still commit.
"""

from collections.abc import Sequence

from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.idempotency import IdempotencyKeys
from statehouse_server.core.apply.preconditions import check_preconditions
from statehouse_server.core.apply.sessions import Sessions
from statehouse_server.core.codec import Head
from statehouse_server.core.erasures import erasures_of
from statehouse_server.core.keys import agent_key
from statehouse_server.core.model import (
    Expectation,
    Precondition,
    Rejected,
    Submission,
    Transaction,
)
from statehouse_server.core.view import View


def older_than_an_erasure(conditions: Sequence[Precondition], head: Head) -> list[Precondition]:
    """Returns the `unchanged_since` conditions on keys that may precede any agent's erasure."""
    last_erasure = head.commit_ts if head.erasures else head.erased[0]
    return [
        condition
        for condition in conditions
        if condition.expectation == Expectation.UNCHANGED_SINCE
        and condition.key
        and condition.number < last_erasure
    ]


def erased_conflict(view: View, conditions: Sequence[Precondition]) -> Rejected | None:
    """Returns the conflict of those conditions that are older than an erasure of their agent."""
    suspects = []
    for condition in older_than_an_erasure(conditions, view.head()):
        agent = agent_key(condition.namespace, condition.agent_id)
        if next(erasures_of(view, agent, after=condition.number), None):
            suspects.append(condition)
    return check_preconditions(suspects, 0, Commits(view)) if suspects else None


def foreseen_conflict(
    view: View, submission: Submission, transaction: Transaction
) -> Rejected | None:
    """Returns the conflict that applying a submission would have with an erased agent, if any."""
    rejected = erased_conflict(view, transaction.preconditions)
    # The view may advance meanwhile, so look for an earlier attempt only after the conflict.
    if rejected is None or _is_repeat(view, submission, transaction):
        return None
    return rejected


def _is_repeat(view: View, submission: Submission, transaction: Transaction) -> bool:
    """Whether applying it would return the result of an earlier attempt."""
    if Sessions(view).find_result(submission, transaction) is not None:
        return True
    key = submission.idempotency_key
    return key is not None and IdempotencyKeys(view).find(submission.user, key.digest) is not None
