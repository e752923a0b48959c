"""The retry policy. Performs no I/O. Each method has its `Rule` in `methods.py`."""

from collections.abc import Callable, Mapping
from enum import Enum
from types import MappingProxyType
from typing import Final

from statehouse import errors
from statehouse._client.transport.deadline import Deadline
from statehouse._client.transport.failure import Certainty, FailedAttempt, without_url_advice

ATTEMPT_TIMEOUT_S: Final = 1.5
"""The timeout of one attempt of a retryable call. Doubles after each timeout."""

ATTEMPT_TIMEOUT_MAX_S: Final = 12.0
UPLOAD_BYTES_PER_S_MIN: Final = 32 * 1024
"""An attempt also gets the time to upload its request at this rate, because gRPC does not report
the progress of a message. Keepalive pings detect a dead connection in the meantime.
"""

BACKOFF_FIRST_S: Final = 0.025
BACKOFF_MAX_S: Final = 0.5
LAST_ATTEMPT_S: Final = 0.1
"""The minimum time for another attempt at a commit that is known to have had no effect. A shorter
attempt would probably time out and turn a known outcome into an unknown one.
"""

LAST_ADMIN_ATTEMPT_S: Final = 1.0
"""The same for a change to the cluster, which takes longer. At most a quarter of the timeout."""

FIRST_CONTACT_S: Final = 5.0
"""How long a client that has never reached a node keeps trying; its address is probably wrong. A
shorter time would fail while a single node restarts.
"""

FIRST_CONTACT_ATTEMPTS: Final = 3
"""It also makes this many attempts, because a stall of the client can use up that time in one."""

LOG_AFTER_S: Final = 0.5
"""A call that waits longer than this is logged, with the reason."""

_ERRORS_OF_ONE_NODE: Final = (
    errors.ConnectionError,
    errors.DeadlineExceededError,
    errors.UnavailableError,
)
"""A node that is down, silent, joining or removed says nothing about the rest of the cluster."""


class Rule(Enum):
    """Whether a call may be retried after an attempt that may have taken effect."""

    READ = "has no side effects, so it can be retried"
    OP_ID = "carries an op id (idempotency key), so the cluster executes it at most once"
    NEVER = "is retried only if the failed attempt is known to have had no effect"


_NEVER: Final = Rule.NEVER


def next_attempt_timeout_s(timeout_s: float, latency_s: float) -> float:
    """Return the timeout for the first attempt of later calls, given the latency of a response.

    If a busy cluster always took longer than a fixed timeout, every call would be sent twice.
    """
    return min(max(ATTEMPT_TIMEOUT_S, 3 * latency_s, timeout_s / 2), ATTEMPT_TIMEOUT_MAX_S)


class RetryState:
    """Tracks one call's attempts: their timeouts, whether to retry, and the final error."""

    # Class-level defaults, so that a call that succeeds immediately does not initialize them.
    _attempt_timeout_s = ATTEMPT_TIMEOUT_S
    _backoff_s = BACKOFF_FIRST_S
    _immediate_retries = 1
    _failures = 0
    _is_timeout_shortened = False
    """Whether the call's deadline has cut an attempt's timeout short."""
    _last_error: errors.StatehouseError | None = None
    _timeout_error: errors.StatehouseError | None = None
    _failure_by_node: Mapping[str, FailedAttempt] = MappingProxyType({})
    """The latest failure at each address."""
    _cluster_replaced = False
    _is_logged = False
    skips_queue = False
    """Whether the call is sent at once, however many calls the client has in flight."""

    def __init__(
        self,
        rule: Rule,
        started_s: float,
        deadline_s: float,
        random: Callable[[], float],
        contacted: bool = True,
        uncertain: bool = False,
        attempt_timeout_s: float = ATTEMPT_TIMEOUT_S,
    ) -> None:
        if attempt_timeout_s > self._attempt_timeout_s:
            self._attempt_timeout_s = attempt_timeout_s
        self._rule = rule
        self._started_s = started_s
        self.deadline = Deadline(started_s, deadline_s - started_s)
        self._random = random
        self._contacted = contacted
        self.uncertain = uncertain
        """Whether an earlier attempt may have taken effect."""

    def time_left_s(self, now_s: float) -> float:
        """Return the time until the call's deadline. Always positive."""
        time_left_s = self.deadline.time_left_s(now_s)
        if self._failures or time_left_s >= ATTEMPT_TIMEOUT_S:
            return time_left_s
        # Whatever delayed the first attempt, it was not this attempt's node.
        self.deadline.extend(now_s, min(ATTEMPT_TIMEOUT_S, self.deadline.timeout_s / 2))
        return self.deadline.time_left_s(now_s)

    def timeout_s(self, now_s: float, request_bytes: int = 0) -> float:
        """Return the timeout for the next attempt. Always positive."""
        remaining_s = self.time_left_s(now_s)
        if self._rule is not _NEVER:
            timeout_s = self._attempt_timeout_s + request_bytes // UPLOAD_BYTES_PER_S_MIN
            if remaining_s >= timeout_s:
                return timeout_s
            # Later attempts are shortened too, because less time remains and their timeouts grow.
            self._is_timeout_shortened = True
        return remaining_s

    def queue_time_s(self, now_s: float) -> float:
        """Return how long the call may wait to be sent, and still have time for an attempt."""
        time_left_s = self.time_left_s(now_s)
        return max(time_left_s - self._attempt_timeout_s, time_left_s / 2)

    def unsent_error(self, error: errors.StatehouseError) -> errors.StatehouseError:
        """Return the final error of a call that gave up waiting to be sent."""
        return self._final_error(FailedAttempt(error, False, Certainty.NOT_APPLIED), error)

    def time_until_give_up_s(self, now_s: float) -> float:
        """Return the time until the call gives up, which is sooner if no node was ever reached."""
        return max(self._give_up_at_s() - now_s, 0.0)

    def next_delay_s(self, failure: FailedAttempt, now_s: float) -> float:
        """Return the delay before the next attempt, or raise the final error."""
        self._failures += 1
        self.deadline.extend_if_stalled(now_s)
        self._contacted = self._contacted or failure.reached
        if failure.address:
            self._failure_by_node = {**self._failure_by_node, failure.address: failure}
        if failure.certainty is Certainty.MAYBE_APPLIED:
            self.uncertain = True
        elif failure.certainty is Certainty.NEVER_APPLIED:
            self.uncertain = False
        if failure.timed_out:
            self._attempt_timeout_s = min(2 * self._attempt_timeout_s, ATTEMPT_TIMEOUT_MAX_S)
        if not failure.retry or self._may_have_executed(failure):
            raise self._final_error(failure, failure.error) from None
        if failure.timed_out and not self._is_timeout_shortened:
            self._timeout_error = self._timeout_error or failure.error
        # Report the first timeout (a slow leader), not the redirects and timeouts that follow.
        is_secondary = failure.leader_address or failure.timed_out
        latest_error = (self._timeout_error if is_secondary else None) or failure.error
        delay_s = self._delay_s()
        if isinstance(failure.error, errors.OverloadedError):
            delay_s = max(delay_s, failure.error.retry_after_s)
        if now_s + delay_s + self._attempt_min_s() >= self._give_up_at_s():
            # Report the previous error if this one is uninformative: the timeout of a shortened
            # last attempt, or any failure that follows a HistoryReplacedError.
            is_uninformative = (
                failure.timed_out and self._is_timeout_shortened
            ) or self._cluster_replaced
            error = (self._last_error if is_uninformative else None) or latest_error
            error = self._with_rejection(error)
            raise self._final_error(failure, self._with_attempt_count(error, now_s)) from None
        if not (self._cluster_replaced or (failure.timed_out and self._last_error)):
            self._last_error = latest_error
            self._cluster_replaced = isinstance(failure.error, errors.HistoryReplacedError)
        return delay_s

    def should_log(self, now_s: float) -> bool:
        """Return True the first time that the call has waited long enough to be logged."""
        if self._is_logged or now_s - self._started_s < LOG_AFTER_S:
            return False
        self._is_logged = True
        return True

    def _attempt_min_s(self) -> float:
        """Return the time that must remain for another attempt to be worth its risk."""
        if self._rule is Rule.NEVER:
            return min(LAST_ADMIN_ATTEMPT_S, self.deadline.timeout_s / 4)
        return LAST_ATTEMPT_S if self._rule is Rule.OP_ID and not self.uncertain else 0.0

    def _may_have_executed(self, failure: FailedAttempt) -> bool:
        return self._rule is Rule.NEVER and failure.certainty is Certainty.MAYBE_APPLIED

    def _give_up_at_s(self) -> float:
        if self._contacted or self._failures < FIRST_CONTACT_ATTEMPTS:
            return self.deadline.at_s
        return min(self.deadline.at_s, self._started_s + FIRST_CONTACT_S)

    def _delay_s(self) -> float:
        # Usually the next node or the hinted leader responds, so retry once without delay.
        if self._immediate_retries > 0:
            self._immediate_retries -= 1
            return 0.0
        delay_s = self._backoff_s * (0.5 + 0.5 * self._random())
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)
        return delay_s

    def _with_rejection(self, error: errors.StatehouseError) -> errors.StatehouseError:
        """Put what a responding node said before the error, if that explains more.

        With two of three nodes down, the last attempt usually goes to one of them. Only the third
        can say that there is no quorum.
        """
        rejections = [
            failure
            for failure in self._failure_by_node.values()
            if failure.reached and not failure.timed_out
        ]
        redirects = [failure.error for failure in rejections if failure.leader_address]
        no_leader = [
            failure.error
            for failure in rejections
            if isinstance(failure.error, errors.NoLeaderError) and not failure.leader_address
        ]
        if no_leader and not redirects and type(error) in _ERRORS_OF_ONE_NODE:
            rejection: errors.StatehouseError = no_leader[0]
        elif rejections and isinstance(error, errors.ConnectionError):
            rejection = (redirects or [rejections[0].error])[0]
        else:
            return error
        text = f"{rejection} ({without_url_advice(str(error))})"
        if isinstance(rejection, errors.NoLeaderError):
            return errors.NoLeaderError(text)
        return errors.UnavailableError(text)

    def _with_attempt_count(
        self, error: errors.StatehouseError, now_s: float
    ) -> errors.StatehouseError:
        if not isinstance(error, errors.UnavailableError):
            return error
        elapsed_s = now_s - self._started_s
        attempts = "1 attempt" if self._failures == 1 else f"{self._failures} attempts"
        text = f"gave up after {elapsed_s:.1f} s and {attempts}; last: {error}"
        if isinstance(error, errors.OverloadedError):
            return errors.OverloadedError(text, error.quota, error.maximum, error.retry_after_s)
        return type(error)(text)

    def _final_error(
        self, failure: FailedAttempt, error: errors.StatehouseError
    ) -> errors.StatehouseError:
        if self._rule is Rule.OP_ID:
            return self._commit_error(error, result_expired=failure.needs_new_op_id)
        if self._may_have_executed(failure):
            advice = "it may or may not have taken effect: check the cluster status"
            return errors.DeadlineExceededError(f"{error}; {advice}")
        return error

    def _commit_error(
        self, error: errors.StatehouseError, *, result_expired: bool
    ) -> errors.StatehouseError:
        if self.uncertain:
            advice = (
                "the cluster no longer has its stored result: read the keys that it would have"
                " written, and start a new transaction only if the writes are missing"
                if result_expired
                else "call commit() again on the same transaction (this error's `transaction`)"
                " to learn the outcome without writing twice"
            )
            text = f"the transaction may or may not be committed; {advice} ({error})"
            return errors.OutcomeUnknownError(text, error, result_expired)
        if isinstance(error, errors.TransactionError):
            return error
        return errors.TransactionAbortedError(f"nothing was committed: {error}", error)


TRANSACT_ATTEMPTS: Final = 16
CONFLICT_PAUSE_FIRST_S: Final = 0.005
CONFLICT_PAUSE_MAX_S: Final = 0.5


class ConflictRetry:
    """Limits how often, and for how long, a transaction is retried after a conflict."""

    def __init__(self, attempts: int, deadline_s: float) -> None:
        if attempts < 1:
            raise errors.InvalidRequestError(f"attempts is {attempts}; it must be at least 1")
        self.attempts_made = 0
        self._attempts_max = attempts
        self._deadline_s = deadline_s
        self._pause_s = CONFLICT_PAUSE_FIRST_S

    def pause_s(self, now_s: float, jitter: float) -> float | None:
        """Return the delay before the next attempt, or None to give up."""
        self.attempts_made += 1
        wait_s = self._pause_s * jitter
        if self.attempts_made == self._attempts_max or now_s + wait_s >= self._deadline_s:
            return None
        self._pause_s = min(2 * self._pause_s, CONFLICT_PAUSE_MAX_S)
        return wait_s
