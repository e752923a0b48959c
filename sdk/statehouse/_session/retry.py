"""Decides when a failed call is tried again. Pure."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final

from statehouse import errors
from statehouse._transport.failure import Certainty

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse._transport.failure import FailedAttempt


ATTEMPT_TIMEOUT_S: Final = 1.5
"""Time for one attempt of a repeatable call; doubles after each time-out."""

ATTEMPT_TIMEOUT_MAX_S: Final = 12.0
BACKOFF_FIRST_S: Final = 0.025
BACKOFF_MAX_S: Final = 0.5
LAST_ATTEMPT_S: Final = 0.1
"""Minimum time for another attempt at a commit that surely had no effect so far. A shorter attempt
would most likely time out and turn a known outcome into an unknown one."""

FIRST_CONTACT_S: Final = 5.0
"""When a client that never reached any node gives up: its address is likely wrong. Not sooner, as a
single node that restarts refuses connections for seconds."""

SILENT_S: Final = 0.5
"""A call that waits for longer is logged, with the reason."""


class Rule(Enum):
    """Whether a call may be repeated when a failed attempt may have had its effect."""

    READ = "has no side effects, so it can be retried"
    OP_ID = "carries an op id (idempotency key), so the cluster executes it at most once"
    NEVER = "is retried only if the failed attempt is known to have had no effect"


_NEVER: Final = Rule.NEVER

_READS: Final = (
    "Get GetMany ListKeys Scan ReadMany ListAgents ListNamespaces ListLeases WaitForLease Replay"
    " Resolve Versions Activity RecentAgents RecentRuns Blame Explain Diff ListLabels Lineage"
    " GetCursor ListCursors ListRules PreviewRule Verify ListAccess CheckAccess ReplayAccess"
    " PreviewErasure Status CopyState"
)

RULES: Final[dict[str, Rule]] = {
    **dict.fromkeys(_READS.split(), Rule.READ),
    "Commit": Rule.OP_ID,
    # It carries other calls, and each follows its own rule.
    "Exchange": Rule.NEVER,
    # Progress of a second attempt would be mistaken for the first's.
    "AddMember": Rule.NEVER,
    # A repetition would report the success as a refusal.
    "RemoveMember": Rule.NEVER,
    # A repetition could move leadership a second time.
    "TransferLeadership": Rule.NEVER,
}


class RetryState:
    """The attempts of one call: the time for each, whether another follows, the final error."""

    # Class attributes, so that a call that succeeds at once does not pay for them.
    _attempt_timeout_s = ATTEMPT_TIMEOUT_S
    _backoff_s = BACKOFF_FIRST_S
    _immediate_retries = 1
    _failures = 0
    _cut_short = False
    _last_error: errors.StatehouseError | None = None
    _is_elsewhere = False
    _is_logged = False

    def __init__(
        self,
        rule: Rule,
        started_s: float,
        deadline_s: float,
        random: Callable[[], float],
        contacted: bool = True,
        uncertain: bool = False,
    ) -> None:
        self._rule = rule
        self._started_s = started_s
        self._deadline_s = deadline_s
        self._random = random
        self._contacted = contacted
        self.uncertain = uncertain
        """Whether an earlier attempt may have had its effect."""

    def time_left_s(self, now_s: float) -> float:
        """Time until the deadline of the whole call; always positive."""
        return max(self._deadline_s - now_s, 0.001)

    def timeout_s(self, now_s: float) -> float:
        """Time for the next attempt; always positive."""
        remaining_s = self._deadline_s - now_s
        if self._rule is not _NEVER:
            if remaining_s >= self._attempt_timeout_s:
                return self._attempt_timeout_s
            # Later attempts will be cut short, too: less time is left, and each wants more.
            self._cut_short = True
        return max(remaining_s, 0.001)

    def patience_s(self, now_s: float) -> float:
        """Time until the call gives up; shorter for a client that never reached a node."""
        return max(self._give_up_at_s() - now_s, 0.0)

    def next_delay_s(self, failure: FailedAttempt, now_s: float) -> float:
        """Seconds to wait before the next attempt; raises the final error if there is none."""
        self._failures += 1
        self._contacted = self._contacted or failure.reached
        if failure.certainty is Certainty.NONE:
            self.uncertain = True
        elif failure.certainty is Certainty.OPERATION:
            self.uncertain = False
        if failure.timed_out:
            self._attempt_timeout_s = min(2 * self._attempt_timeout_s, ATTEMPT_TIMEOUT_MAX_S)
        if not failure.retry or self._may_have_been_done(failure):
            raise self._final_error(failure, failure.error) from None
        delay_s = self._delay_s()
        if isinstance(failure.error, errors.OverloadedError):
            delay_s = max(delay_s, failure.error.retry_after_s)
        is_sure = self._rule is Rule.OP_ID and not self.uncertain
        least_s = LAST_ATTEMPT_S if is_sure else 0.0
        if now_s + delay_s + least_s >= self._give_up_at_s():
            # The time-out of a last attempt that was cut short explains nothing, nor do the lost
            # nodes of a cluster that was made anew.
            is_empty = (failure.timed_out and self._cut_short) or self._is_elsewhere
            error = (self._last_error if is_empty else None) or failure.error
            raise self._final_error(failure, self._with_count(error, now_s)) from None
        if not (failure.timed_out or self._is_elsewhere):
            self._last_error = failure.error
            self._is_elsewhere = isinstance(failure.error, errors.HistoryReplacedError)
        return delay_s

    def is_to_be_logged(self, now_s: float) -> bool:
        """Whether the call has waited for long; True only once."""
        if self._is_logged or now_s - self._started_s < SILENT_S:
            return False
        self._is_logged = True
        return True

    def _may_have_been_done(self, failure: FailedAttempt) -> bool:
        return self._rule is Rule.NEVER and failure.certainty is Certainty.NONE

    def _give_up_at_s(self) -> float:
        if self._contacted:
            return self._deadline_s
        return min(self._deadline_s, self._started_s + FIRST_CONTACT_S)

    def _delay_s(self) -> float:
        # Most often the next node, or the one in the hint, answers: try it without delay.
        if self._immediate_retries > 0:
            self._immediate_retries -= 1
            return 0.0
        delay_s = self._backoff_s * (0.5 + 0.5 * self._random())
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)
        return delay_s

    def _with_count(self, error: errors.StatehouseError, now_s: float) -> errors.StatehouseError:
        if not isinstance(error, errors.UnavailableError):
            return error
        took_s = now_s - self._started_s
        attempts = "1 attempt" if self._failures == 1 else f"{self._failures} attempts"
        text = f"gave up after {took_s:.1f} s and {attempts}; last: {error}"
        if isinstance(error, errors.OverloadedError):
            return errors.OverloadedError(text, error.quota, error.maximum, error.retry_after_s)
        return type(error)(text)

    def _final_error(
        self, failure: FailedAttempt, error: errors.StatehouseError
    ) -> errors.StatehouseError:
        if self._rule is Rule.OP_ID:
            return self._commit_error(error, is_forgotten=failure.needs_new_op_id)
        if self._may_have_been_done(failure):
            advice = "it may or may not have taken effect: check the cluster status"
            return errors.DeadlineExceededError(f"{error}; {advice}")
        return error

    def _commit_error(
        self, error: errors.StatehouseError, *, is_forgotten: bool
    ) -> errors.StatehouseError:
        if self.uncertain:
            advice = (
                "the cluster no longer has its receipt: read the keys that it would have"
                " written, and start a new transaction only if the writes are missing"
                if is_forgotten
                else "call commit() again on the same transaction (this error's `transaction`)"
                " to learn the outcome without writing twice"
            )
            text = f"the transaction may or may not be committed; {advice} ({error})"
            return errors.OutcomeUnknownError(text, error, is_forgotten)
        if isinstance(error, errors.TransactionError):
            return error
        return errors.TransactionAbortedError(f"nothing was committed: {error}", error)


TRANSACT_ATTEMPTS: Final = 16
CONFLICT_PAUSE_FIRST_S: Final = 0.005
CONFLICT_PAUSE_MAX_S: Final = 0.5


class ConflictRetry:
    """Limits how often, and until when, a transaction is run again after a conflict."""

    def __init__(self, attempts: int, deadline_s: float) -> None:
        if attempts < 1:
            raise errors.InvalidRequestError(f"attempts is {attempts}; it must be at least 1")
        self._attempts_left = attempts
        self._deadline_s = deadline_s
        self._pause_s = CONFLICT_PAUSE_FIRST_S

    def pause_s(self, now_s: float, jitter: float) -> float | None:
        """Seconds to wait before the next run; None: there is none."""
        self._attempts_left -= 1
        wait_s = self._pause_s * jitter
        if self._attempts_left == 0 or now_s + wait_s >= self._deadline_s:
            return None
        self._pause_s = min(2 * self._pause_s, CONFLICT_PAUSE_MAX_S)
        return wait_s
