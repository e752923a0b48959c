"""`forget` and `expire` go on after a failed item, and say what they have done."""

from datetime import timedelta
from itertools import count

import pytest
from statehouse._client.calls.transactions import sending
from statehouse.cli.commands import expire
from statehouse.conversations import tag_thread
from statehouse.errors import NoLeaderError, OutcomeUnknownError, OverloadedError

from statehouse import AsyncStatehouse

FORGET = "forget", "user_id=u1", "--yes", "--reason", "request"
EXPIRE = "expire", "--idle", "1h", "--erase", "--yes"


@pytest.fixture(autouse=True)
def idle_threads(client, monkeypatch):
    for name in ("t1", "t2", "t3"):
        with client.begin_transaction() as tx:
            tx.write(name, "message", "text")
            tag_thread(tx, name, "custom", metadata={"user_id": "u1"})
    cutoff = client.head().committed_at + timedelta(microseconds=1)
    monkeypatch.setattr(expire, "_cutoff", lambda *_: cutoff)


@pytest.fixture
def fail_second_thread(monkeypatch):
    """Make the erasure of t2 raise what `make_error` returns, instead of or after its commit."""
    commit, numbers = sending.commit, count(1)

    def install(make_error, *, is_committed=False):
        async def failing_commit(session, tx):
            if next(numbers) != 2:
                return await commit(session, tx)
            if is_committed:
                await commit(session, tx)
            raise make_error()

        monkeypatch.setattr(sending, "commit", failing_commit)

    return install


@pytest.mark.parametrize(
    ("command", "expected"),
    [(FORGET, "not erased:\n  thread t2: "), (EXPIRE, "failed for t2: ")],
)
def test_the_other_items_are_erased(ctl, client, fail_second_thread, command, expected):
    fail_second_thread(lambda: OverloadedError("busy; nothing was written"))
    result = ctl(*command)
    assert (result.code, client.list_agents()) == (1, ["t2"])
    assert result.out.startswith("erased")
    assert f'{expected}one call failed with "busy; nothing was written"' in result.out
    assert (result.out + result.err).count("nothing was") == 1


@pytest.mark.parametrize("command", [FORGET, EXPIRE])
def test_losing_the_cluster_names_what_was_erased(ctl, client, fail, fail_second_thread, command):
    message = "no leader; nothing was written"
    error = NoLeaderError(message)

    def lose_cluster():
        fail(AsyncStatehouse, "head", NoLeaderError("no leader"))
        return error

    fail_second_thread(lose_cluster)
    result = ctl(*command)
    (erased,) = {"t1", "t2", "t3"} - set(client.list_agents())
    assert result.code
    assert f'erased {erased}; then one call failed with "{message}"' in result.err
    assert (result.out + result.err).count("nothing was") == 1
    assert str(error) == message


def test_forget_reads_back_an_erasure_whose_response_was_lost(ctl, client, fail_second_thread):
    fail_second_thread(lambda: OutcomeUnknownError("no response"), is_committed=True)
    assert "  thread t2" in ctl(*FORGET).lines
    assert client.list_agents() == []
