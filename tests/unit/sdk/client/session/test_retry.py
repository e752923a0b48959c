"""The retry policy: what is retried, when, for how long, and the final error."""

import pytest
from statehouse._client.session.methods import METHODS, TRAITS
from statehouse._client.session.retry import (
    ATTEMPT_TIMEOUT_MAX_S,
    ATTEMPT_TIMEOUT_S,
    BACKOFF_MAX_S,
    CONFLICT_PAUSE_FIRST_S,
    CONFLICT_PAUSE_MAX_S,
    FIRST_CONTACT_S,
    LAST_ATTEMPT_S,
    ConflictRetry,
    RetryState,
    Rule,
    next_attempt_timeout_s,
)
from statehouse._client.transport import status_codes
from statehouse._client.transport.deadline import EXTENSION_S_MAX
from statehouse._client.transport.failure import Certainty, FailedAttempt
from statehouse_proto.v2 import common_pb2 as common

from statehouse import errors

OVERLOADED = FailedAttempt(errors.OverloadedError("busy"), True, Certainty.NOT_APPLIED)
RESPONSE_LOST = FailedAttempt(errors.UnavailableError("lost"), True, Certainty.MAYBE_APPLIED)
TIMED_OUT = FailedAttempt(
    errors.DeadlineExceededError("silent"), True, Certainty.MAYBE_APPLIED, timed_out=True
)
UNREACHABLE = FailedAttempt(
    errors.ConnectionError("away"), True, Certainty.NOT_APPLIED, reached=False
)
INVALID = FailedAttempt(errors.InvalidRequestError("wrong"), False, Certainty.NOT_APPLIED)
SERVER_ERROR = FailedAttempt(errors.ServerError("broken"), False, Certainty.MAYBE_APPLIED)
CONFLICT = FailedAttempt(errors.ConflictError("conflict"), False, Certainty.NEVER_APPLIED)


def retry_state(rule, **options):
    options = {"started_s": 0.0, "deadline_s": 30.0, "random": lambda: 1.0} | options
    return RetryState(rule, **options)


def final_error(retry, *failures, now_s=0.0):
    for failure in failures[:-1]:
        retry.next_delay_s(failure, 0.0)
    with pytest.raises(errors.StatehouseError) as caught:
        retry.next_delay_s(failures[-1], now_s)
    return caught.value


def test_every_method_of_the_native_services_has_a_rule():
    assert set(TRAITS) == set(METHODS)


def test_first_retry_is_immediate_and_backoff_grows_to_a_bound():
    retry = retry_state(Rule.READ)
    delays = [retry.next_delay_s(OVERLOADED, 0.0) for _ in range(9)]
    assert delays[0] == 0.0
    assert delays[1:] == sorted(delays[1:])
    assert delays[-1] == BACKOFF_MAX_S


def test_waits_are_jittered_downwards_by_at_most_half():
    low, high = retry_state(Rule.READ, random=lambda: 0.0), retry_state(Rule.READ)
    pairs = [(low.next_delay_s(OVERLOADED, 0), high.next_delay_s(OVERLOADED, 0)) for _ in range(5)]
    assert all(shorter == longer / 2 for shorter, longer in pairs)


def test_attempt_timeout_grows_after_each_timeout():
    retry = retry_state(Rule.READ)
    timeouts_s = []
    for _ in range(6):
        timeouts_s.append(retry.timeout_s(0.0))
        retry.next_delay_s(TIMED_OUT, 0.0)
    assert timeouts_s[:2] == [ATTEMPT_TIMEOUT_S, 2 * ATTEMPT_TIMEOUT_S]
    assert timeouts_s[-1] == ATTEMPT_TIMEOUT_MAX_S


def test_no_attempt_outlives_the_deadline():
    retry = retry_state(Rule.OP_ID)
    retry.next_delay_s(RESPONSE_LOST, 0.0)
    assert retry.timeout_s(29.5) == 0.5
    assert 0 < retry.timeout_s(30.01) < 0.01


class TestStalledClient:
    @pytest.mark.parametrize("now_s", [29.99, 30.0, 32.0])
    def test_a_late_first_attempt_gets_its_usual_timeout(self, now_s):
        assert retry_state(Rule.OP_ID).timeout_s(now_s) == pytest.approx(ATTEMPT_TIMEOUT_S)

    def test_a_stall_before_the_first_attempt_leaves_time_to_queue_and_retry(self):
        assert retry_state(Rule.OP_ID).time_left_s(32.0) == EXTENSION_S_MAX

    def test_a_failure_that_is_noticed_late_is_retried(self):
        retry = retry_state(Rule.OP_ID)
        assert retry.next_delay_s(TIMED_OUT, 32.0) == 0
        assert retry.timeout_s(32.0) >= ATTEMPT_TIMEOUT_S

    def test_a_backoff_that_ends_late_is_followed_by_a_full_attempt(self):
        retry = retry_state(Rule.READ)
        retry.next_delay_s(OVERLOADED, 0.0)
        assert retry.timeout_s(3600.0) == ATTEMPT_TIMEOUT_S

    def test_a_call_that_must_not_be_repeated_is_not(self):
        assert "may or may not" in str(final_error(retry_state(Rule.NEVER), TIMED_OUT, now_s=99))

    def test_the_first_connection_is_tried_again(self):
        assert retry_state(Rule.READ, contacted=False).next_delay_s(UNREACHABLE, 20.0) == 0


def test_non_retryable_call_gets_the_full_timeout():
    assert retry_state(Rule.NEVER).timeout_s(10.0) == 20.0


def test_at_the_deadline_a_read_raises_its_last_error_with_the_count():
    error = final_error(retry_state(Rule.READ), RESPONSE_LOST, OVERLOADED, now_s=30.0)
    assert isinstance(error, errors.OverloadedError)
    assert str(error) == "gave up after 30.0 s and 2 attempts; last: busy"


def test_shortened_last_attempt_does_not_hide_the_previous_error():
    retry = retry_state(Rule.READ)
    retry.next_delay_s(OVERLOADED, 0.0)
    retry.timeout_s(29.9)
    assert isinstance(final_error(retry, TIMED_OUT, now_s=30.0), errors.OverloadedError)
    retry = retry_state(Rule.READ)
    retry.next_delay_s(OVERLOADED, 0.0)
    retry.timeout_s(20.0)
    assert isinstance(final_error(retry, TIMED_OUT, now_s=30.0), errors.DeadlineExceededError)


def test_invalid_request_is_not_retried():
    assert final_error(retry_state(Rule.READ), INVALID) is INVALID.error


@pytest.mark.parametrize("failure", [RESPONSE_LOST, TIMED_OUT])
def test_read_with_an_unknown_outcome_is_retried(failure):
    assert retry_state(Rule.READ).next_delay_s(failure, 0.0) >= 0


class TestCommits:
    def test_unknown_attempts_make_an_unknown_outcome(self):
        error = final_error(retry_state(Rule.OP_ID), RESPONSE_LOST, OVERLOADED, now_s=30.0)
        assert isinstance(error, errors.OutcomeUnknownError)

    def test_only_definite_failures_make_a_definite_abort(self):
        error = final_error(retry_state(Rule.OP_ID), OVERLOADED, UNREACHABLE, now_s=30.0)
        assert isinstance(error, errors.TransactionAbortedError)
        assert isinstance(error.cause, errors.ConnectionError)

    def test_no_short_last_attempt_puts_a_known_outcome_in_doubt(self):
        near_deadline_s = 30.0 - LAST_ATTEMPT_S / 2
        error = final_error(retry_state(Rule.OP_ID), OVERLOADED, now_s=near_deadline_s)
        assert type(error) is errors.TransactionAbortedError

    def test_commit_in_doubt_is_retried_until_the_deadline(self):
        near_deadline_s = 30.0 - LAST_ATTEMPT_S / 2
        assert retry_state(Rule.OP_ID).next_delay_s(RESPONSE_LOST, near_deadline_s) >= 0

    def test_conflict_resolves_an_unknown_outcome(self):
        assert final_error(retry_state(Rule.OP_ID), RESPONSE_LOST, CONFLICT) is CONFLICT.error

    def test_rejection_does_not_resolve_an_unknown_outcome(self):
        assert isinstance(
            final_error(retry_state(Rule.OP_ID), RESPONSE_LOST, INVALID), errors.OutcomeUnknownError
        )

    def test_immediate_rejection_is_an_abort_with_its_cause(self):
        error = final_error(retry_state(Rule.OP_ID), INVALID)
        assert isinstance(error, errors.TransactionAbortedError)
        assert error.cause is INVALID.error

    def test_unspecified_server_failure_is_an_unknown_outcome(self):
        assert isinstance(
            final_error(retry_state(Rule.OP_ID), SERVER_ERROR), errors.OutcomeUnknownError
        )

    def test_unknown_outcome_carries_over_from_an_earlier_call(self):
        error = final_error(retry_state(Rule.OP_ID, uncertain=True), OVERLOADED, now_s=30.0)
        assert isinstance(error, errors.OutcomeUnknownError)


class TestNonIdempotentCalls:
    def test_definite_rejection_is_retried_on_the_next_node(self):
        assert retry_state(Rule.NEVER).next_delay_s(OVERLOADED, 0.0) >= 0

    def test_no_short_last_attempt_puts_a_rejection_in_doubt(self):
        error = final_error(retry_state(Rule.NEVER), OVERLOADED, now_s=29.5)
        assert isinstance(error, errors.OverloadedError)

    def test_unknown_outcome_is_not_retried(self):
        error = final_error(retry_state(Rule.NEVER), RESPONSE_LOST)
        assert isinstance(error, errors.UnavailableError)
        assert "may or may not" in str(error)


def rejection(address, reason, message, leader=""):
    details = common.ErrorDetails(reason=reason, message=message, leader={"address": leader})
    return status_codes.rejection_from_details(details, address)


class TestLostQuorum:
    NO_LEADER = rejection("n1:1", common.REASON_NO_LEADER, "no quorum")
    REFUSED = status_codes.not_connected("n2:1")

    @pytest.mark.parametrize(
        "last",
        [
            REFUSED,
            status_codes.timed_out("n2:1"),
            rejection("n2:1", common.REASON_REMOVED, "was removed"),
        ],
    )
    def test_the_survivor_is_reported_whichever_node_was_tried_last(self, last):
        error = final_error(retry_state(Rule.READ), self.NO_LEADER, last, now_s=30.0)
        assert isinstance(error, errors.NoLeaderError)
        assert "last: n1:1: no quorum (" in str(error)
        assert "n2:1" in str(error)
        assert "STATEHOUSE_URL" not in str(error)

    def test_the_url_is_doubted_once_the_survivor_is_gone_too(self):
        gone = status_codes.not_connected("n1:1")
        error = final_error(retry_state(Rule.READ), self.NO_LEADER, gone, self.REFUSED, now_s=30.0)
        assert isinstance(error, errors.ConnectionError)
        assert "STATEHOUSE_URL" in str(error)

    def test_advice_about_the_leaders_certificate_is_kept(self):
        redirect = rejection("n1:1", common.REASON_NOT_LEADER, "ask n2", leader="n2:1")
        refused = status_codes.not_connected("n2:1", "Hostname Verification")
        error = final_error(retry_state(Rule.READ), redirect, refused, now_s=30.0)
        assert "ask n2 (no connection to n2:1; its certificate is not valid" in str(error)

    def test_one_isolated_node_does_not_hide_a_slow_leader(self):
        redirect = rejection("n3:1", common.REASON_NOT_LEADER, "ask n2", leader="n2:1")
        failures = self.NO_LEADER, redirect, status_codes.timed_out("n2:1")
        error = final_error(retry_state(Rule.READ), *failures, now_s=30.0)
        assert isinstance(error, errors.DeadlineExceededError)


class TestFirstContact:
    def test_a_client_that_never_reached_a_node_gives_up_early(self):
        retry = retry_state(Rule.READ, contacted=False)
        assert retry.next_delay_s(UNREACHABLE, 1.0) >= 0
        assert isinstance(
            final_error(retry, UNREACHABLE, UNREACHABLE, now_s=FIRST_CONTACT_S),
            errors.ConnectionError,
        )

    def test_any_contact_allows_the_full_timeout(self):
        retry = retry_state(Rule.READ, contacted=False)
        retry.next_delay_s(OVERLOADED, 1.0)
        assert retry.next_delay_s(UNREACHABLE, FIRST_CONTACT_S) >= 0
        assert retry.time_until_give_up_s(10.0) == 20.0


# -- After a conflict


def pauses(retry, count, now_s=0.0, jitter=1.0):
    return [retry.pause_s(now_s, jitter) for _ in range(count)]


def test_no_pause_after_the_last_attempt():
    assert pauses(ConflictRetry(1, 100), 1) == [None]
    assert pauses(ConflictRetry(3, 100), 3)[2] is None
    assert None not in pauses(ConflictRetry(3, 100), 2)


def test_pauses_double_up_to_a_bound_and_keep_their_jitter():
    pauses_s = pauses(ConflictRetry(99, 1e9), 12, jitter=0.5)
    assert pauses_s[:3] == [CONFLICT_PAUSE_FIRST_S * factor for factor in (0.5, 1, 2)]
    assert pauses_s[-1] == CONFLICT_PAUSE_MAX_S / 2


def test_no_attempt_starts_after_the_deadline():
    retry = ConflictRetry(99, 10.0)
    assert retry.pause_s(9.0, 1.0) is not None
    assert retry.pause_s(9.999, 1.0) is None


def test_fewer_than_one_attempt_is_rejected():
    with pytest.raises(errors.InvalidRequestError, match="at least 1"):
        ConflictRetry(0, 10.0)


def test_large_request_gets_time_to_upload_within_the_deadline():
    retry = RetryState(Rule.OP_ID, 0.0, 30.0, lambda: 0.5)
    assert retry.timeout_s(0.0, 1000) == ATTEMPT_TIMEOUT_S
    assert retry.timeout_s(0.0, 320 * 1024) == ATTEMPT_TIMEOUT_S + 10
    assert retry.timeout_s(0.0, 4_000_000) == 30


def test_redirect_to_a_slow_leader_is_not_reported_as_a_missing_leader():
    redirect = FailedAttempt(
        errors.NoLeaderError("ask n1"), True, Certainty.NOT_APPLIED, leader_address="n1:1"
    )
    error = final_error(retry_state(Rule.READ), TIMED_OUT, redirect, now_s=30.0)
    assert isinstance(error, errors.DeadlineExceededError)


def test_attempt_timeout_follows_the_latency_of_a_busy_cluster():
    assert next_attempt_timeout_s(ATTEMPT_TIMEOUT_S, 2.0) == 6.0
    assert next_attempt_timeout_s(6.0, 0.001) == 3.0
    assert next_attempt_timeout_s(2.0, 0.001) == ATTEMPT_TIMEOUT_S
