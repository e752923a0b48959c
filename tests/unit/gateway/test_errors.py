"""An error says `written: "no"` only if that is certain."""

import pytest
from statehouse.gateway.errors import describe

from statehouse import errors


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (errors.ConflictError(), (409, "Conflict", "no")),
        (errors.TransactionAbortedError("", errors.NoLeaderError()), (503, "NoLeader", "no")),
        (errors.TransactionAbortedError("", errors.OverloadedError()), (429, "Overloaded", "no")),
        (
            errors.OutcomeUnknownError("", errors.OverloadedError()),
            (503, "OutcomeUnknown", "unknown"),
        ),
        (errors.NoLeaderError(), (503, "NoLeader", "unknown")),
        (errors.ServerError(), (502, "Server", "unknown")),
        (KeyError("secret"), (500, "Internal", "unknown")),
    ],
)
def test_errors_of_a_write(error, expected):
    status, body = describe(error, writes=True)
    assert (status, body.reason, body.written) == expected
    assert "secret" not in body.detail


def test_a_read_writes_nothing_and_a_rejection_does_not_undo_earlier_commits():
    assert describe(errors.NoLeaderError())[1].written == "no"
    denied = errors.PermissionDeniedError()
    assert describe(denied, writes=True, may_have_written=True)[1].written == "unknown"


def test_a_replaced_history_gives_no_advice_about_the_gateways_own_client():
    status, body = describe(errors.HistoryReplacedError("create a new client"))
    assert (status, body.reason) == (409, "HistoryReplaced")
    assert "new client" not in body.detail
    assert "reread" in body.detail
