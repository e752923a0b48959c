"""An effect with a known outcome is never repeated, no matter when its process is killed."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from threading import Event

import pytest
from statehouse._client.calls import leases
from statehouse.errors import (
    EffectFailedError,
    EffectNotRecordedError,
    EffectResultError,
    EffectUnknownError,
    StaleOwnerError,
)

from statehouse import AsyncStatehouse, InvalidRequestError, LeaseLostError, Statehouse, limits
from tests.fixtures import clients
from tests.helpers.interruptions import before_commit
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.waiting import TIMEOUT_S, eventually

client = clients.of_cluster_for_the_file


class Bank:
    """An external system with side effects."""

    def __init__(self):
        self.charges = []

    def charge(self, *, error=None):
        self.charges.append(len(self.charges) + 1)
        if error is not None:
            raise error
        return {"receipt": self.charges[-1]}


def test_effect_runs_once_and_retries_get_its_result(client, agent_id):
    bank = Bank()
    for _ in range(2):
        receipt = client.effect(agent_id, "run 1", "charge", bank.charge, key="a/b", arguments=5)
        assert receipt == {"receipt": 1}
    assert client.effect(agent_id, "run 2", "charge", bank.charge, key="a/b") == {"receipt": 2}
    assert bank.charges == [1, 2]
    assert client.effects.list_unknown(agent_id) == []


@pytest.mark.parametrize("error", [None, KeyError("declared"), TimeoutError("unknown")])
def test_uncontended_effect_takes_two_commits_and_holds_its_lease_between(client, agent_id, error):
    held = []

    def charge(context):
        held.extend((lease.commit_ts, context.token.commit_ts) for lease in leases_now())
        return Bank().charge(error=error)

    leases_now = partial(client.leases.list, agent_id)
    with suppress(EffectFailedError, TimeoutError):
        client.effect(agent_id, "r", "charge", charge, failures=(KeyError,))
    start, _outcome = client.replay(agent_id)
    assert (held, leases_now()) == ([(start.commit_ts, start.commit_ts)], [])


def test_effect_that_is_overtaken_before_its_start_returns_the_others_result(client, agent_id):
    bank = Bank()

    async def overtake():
        client.effect(agent_id, "r", "charge", bank.charge)

    with before_commit(0, overtake):
        assert client.effect(agent_id, "r", "charge", bank.charge) == {"receipt": 1}
    assert (bank.charges, client.leases.list(agent_id)) == ([1], [])


@pytest.mark.parametrize("is_taken_over", [False, True])
def test_lease_that_ends_before_the_start_is_confirmed_is_taken_again(
    client, agent_id, monkeypatch, is_taken_over
):
    bank, committed = Bank(), leases.committed

    async def confirmed_late(*arguments):
        monkeypatch.setattr(leases, "committed", committed)
        sent_s = time.monotonic()
        commit_ts = await committed(*arguments)
        eventually(lambda: not client.leases.list(agent_id) and time.monotonic() > sent_s + 1)
        if is_taken_over:
            client.effect(agent_id, "r", "charge", bank.charge, on_unknown="retry")
        return commit_ts

    monkeypatch.setattr(leases, "committed", confirmed_late)
    assert client.effect(agent_id, "r", "charge", bank.charge, ttl=1) == {"receipt": 1}
    assert bank.charges == [1]


def test_outcome_does_not_release_the_lease_of_another_worker(client, agent_id):
    other = client.lease(agent_id, "effects/r/charge", ttl=60, holder="other")

    def charge():
        client.leases.revoke(agent_id, other.name)
        other.acquire()
        return 17

    assert client.effect(agent_id, "r", "charge", charge) == 17
    assert [lease.holder for lease in client.leases.list(agent_id)] == ["other"]
    other.release()


def test_different_arguments_under_the_same_key_are_rejected(client, agent_id):
    bank = Bank()
    client.effect(agent_id, "r", "charge", bank.charge, arguments={"cents": 5})
    with pytest.raises(InvalidRequestError, match="It has happened"):
        client.effect(agent_id, "r", "charge", bank.charge, arguments={"cents": 6})
    assert bank.charges == [1]


def test_arguments_are_compared_as_json(client, agent_id):
    bank = Bank()
    options = {"arguments": {"orders": (7, 8)}}
    results = [client.effect(agent_id, "run", "charge", bank.charge, **options) for _ in range(2)]
    assert results[0] == results[1]
    assert len(bank.charges) == 1


def test_declared_failure_is_recorded_and_not_retried(client, agent_id):
    bank = Bank()
    declined = ValueError("declined")
    with pytest.raises(EffectFailedError, match="ValueError: declined") as first:
        client.effect(
            agent_id, "r", "charge", lambda: bank.charge(error=declined), failures=(ValueError,)
        )
    with pytest.raises(EffectFailedError) as repeat:
        client.effect(agent_id, "r", "charge", bank.charge)
    assert (str(first.value), first.value.effect) == (str(repeat.value), repeat.value.effect)
    assert first.value.__cause__ is declined
    assert bank.charges == [1]


def test_audit_trail_leads_from_a_resolved_payment_to_its_approval(client, agent_id):
    approval = client.put(agent_id, "approval", True, actor="manager")
    charge = partial(Bank().charge, error=TimeoutError("no answer \ud800"))
    with pytest.raises(TimeoutError):
        client.effect(agent_id, "r", "pay", charge, actor="w1", reason="due", caused_by=approval)
    (effect,) = client.effects.list_unknown(agent_id)
    assert effect.error == "TimeoutError: no answer ?"
    client.effects.resolve(agent_id, effect, result=17, actor="ada", reason="on the statement")
    commits = client.explain(agent_id, effect.record_key).commits.values()
    assert [(commit.metadata.actor, commit.metadata.reason) for commit in commits] == [
        ("ada", "on the statement"),
        ("w1", "due"),
        ("manager", ""),
    ]
    assert client.effect(agent_id, "r", "pay", charge) == 17
    # A client of 0.8.0 fails on any other field.
    fields = {name for row in client.history(agent_id, effect.record_key) for name in row.value}
    assert fields == {"state", "arguments", "idempotency_key", "result", "error"}


def test_actor_defaults_to_the_holder_of_the_claim(client, agent_id):
    with client.claim(agent_id, holder="w1") as claim:
        claim.client.effect(agent_id, "r", "pay", Bank().charge)
    assert [row.metadata.actor for row in client.history(agent_id, "effects/r/pay")] == ["w1"] * 2


def test_attempt_that_lost_its_lease_raises_its_own_error_and_writes_nothing(client, agent_id):
    def charge():
        client.leases.revoke(agent_id, "effects/r/pay")
        raise TimeoutError

    with pytest.raises(TimeoutError):
        client.effect(agent_id, "r", "pay", charge)
    assert client.get_state(agent_id, "effects/r/pay").version == 1


def test_undeclared_exception_leaves_the_outcome_unknown_until_resolved(client, agent_id):
    bank = Bank()

    def attempt(**policy):
        return client.effect(agent_id, "r", "charge", bank.charge, **policy)

    with pytest.raises(TimeoutError):
        client.effect(agent_id, "r", "charge", lambda: bank.charge(error=TimeoutError()))
    with pytest.raises(EffectUnknownError) as unknown:
        attempt()
    assert client.effects.list_unknown(agent_id, "r") == [unknown.value.effect]
    assert client.effects.list_unknown(agent_id, "other") == []
    assert attempt(on_unknown=lambda: {"receipt": "found"}) == {"receipt": "found"}
    assert attempt() == {"receipt": "found"}
    assert bank.charges == [1]


def test_operator_can_resolve_an_unknown_outcome(client, agent_id):
    bank = Bank()
    with pytest.raises(TimeoutError):
        client.effect(agent_id, "r", "charge", lambda: bank.charge(error=TimeoutError()))
    (effect,) = client.effects.list_unknown(agent_id)
    client.effects.resolve(agent_id, effect, result="seen on the statement")
    assert client.effect(agent_id, "r", "charge", bank.charge) == "seen on the statement"


def test_an_effect_is_resolved_only_in_its_own_agent_or_a_fork(client, agent_id):
    bank, other, fork = Bank(), f"{agent_id}-other", f"{agent_id}-fork"
    interrupt(client, agent_id)
    (effect,) = client.effects.list_unknown(agent_id)
    with pytest.raises(InvalidRequestError, match="not begun in agent"):
        client.effects.resolve(other, effect, result="seen")
    client.effect(other, "r", "charge", bank.charge)
    assert bank.charges == [1]

    client.fork(agent_id, fork)
    client.effects.resolve(fork, effect, result="seen")
    assert client.effect(fork, "r", "charge", bank.charge) == "seen"


def test_concurrent_clients_run_the_effect_once(cluster, agent_id):
    url = cluster.endpoints

    async def run_both():
        charges = []

        async def charge():
            await asyncio.sleep(0.05)
            charges.append(1)
            return len(charges)

        async with AsyncStatehouse(url) as first_client, AsyncStatehouse(url) as second_client:
            results = await asyncio.gather(
                *[
                    caller.effect(agent_id, "both", "charge", charge)
                    for caller in (first_client, second_client)
                ]
            )
        assert results == [1, 1]
        assert charges == [1]

    asyncio.run(run_both())


def test_async_client_accepts_a_synchronous_action(cluster, agent_id):
    bank = Bank()

    async def twice():
        async with AsyncStatehouse(cluster.endpoints) as client:
            for _ in range(2):
                receipt = await client.effect(agent_id, "r", "charge", bank.charge)
                assert receipt == {"receipt": 1}

    asyncio.run(twice())


def test_claim_holder_runs_effects_through_its_claim(client, agent_id):
    bank = Bank()
    with client.claim(agent_id) as claim:
        assert claim.client.effect(agent_id, "r", "charge", bank.charge) == {"receipt": 1}
        assert claim.client.effect(agent_id, "r", "charge", bank.charge) == {"receipt": 1}


def interrupt(client, agent_id):
    with pytest.raises(TimeoutError):
        client.effect(agent_id, "r", "charge", partial(Bank().charge, error=TimeoutError()), ttl=1)


def reuse_for_fork(client, agent_id, start):
    client.remove_agent(agent_id)
    client.put(f"{agent_id}-template", "plan", 1)
    client.fork(f"{agent_id}-template", agent_id)


def reuse_for_fork_twice(client, agent_id, start):
    reuse_for_fork(client, agent_id, start)
    reuse_for_fork(client, agent_id, start)


def remove(client, agent_id, start):
    client.remove_agent(agent_id)


def roll_back(client, agent_id, start):
    client.rollback(agent_id, start)


def revert(client, agent_id, start):
    client.revert(agent_id, client.get_state(agent_id, "effects/r/charge").commit_ts)


def erase(client, agent_id, start):
    client.erase(agent_id, everything=True, timeout=0)


@pytest.mark.parametrize(
    "change", [remove, reuse_for_fork, reuse_for_fork_twice, roll_back, revert]
)
def test_finished_effect_is_not_repeated_and_new_ones_run(client, agent_id, change):
    bank = Bank()
    start = client.put(agent_id, "plan", 1)
    client.effect(agent_id, "r", "charge", bank.charge)
    change(client, agent_id, start)
    assert client.effects.list_unknown(agent_id) == []
    assert client.effect(agent_id, "r", "charge", bank.charge, on_unknown="retry") == {"receipt": 1}
    assert client.effect(agent_id, "new", "charge", bank.charge) == {"receipt": 2}


@pytest.mark.parametrize("change", [remove, reuse_for_fork, roll_back, revert, erase])
def test_interrupted_effect_can_be_resolved(client, agent_id, change):
    bank = Bank()
    start = client.put(agent_id, "plan", 1)
    interrupt(client, agent_id)
    change(client, agent_id, start)
    with pytest.raises(EffectUnknownError) as unknown:
        client.effect(agent_id, "r", "charge", bank.charge)
    if change in (roll_back, revert):
        assert client.effects.list_unknown(agent_id) == [unknown.value.effect]
    client.effects.resolve(agent_id, unknown.value.effect, result="seen")
    assert client.effect(agent_id, "r", "charge", bank.charge) == "seen"
    assert bank.charges == []


@pytest.mark.parametrize("change", [remove, roll_back])
def test_outcome_is_recorded_when_the_record_changes_during_the_action(client, agent_id, change):
    start = client.put(agent_id, "plan", 1)
    client.effect(agent_id, "r", "charge", lambda: change(client, agent_id, start) or "first")
    assert client.effect(agent_id, "r", "charge", lambda: "second", on_unknown="retry") == "first"


def test_erasure_during_the_action_is_not_undone(client, agent_id):
    def charge():
        erase(client, agent_id, 0)
        return "receipt"

    assert client.effect(agent_id, "r", "charge", charge, arguments="Ada") == "receipt"
    assert client.scan_prefix(agent_id, "") == []


@pytest.mark.parametrize("unknown", ["retry", lambda: None])
def test_erased_effect_is_never_retried(client, agent_id, unknown):
    bank = Bank()
    client.effect(agent_id, "r", "charge", bank.charge)
    client.fork(agent_id, f"{agent_id}-fork")
    erase(client, agent_id, 0)
    for agent in (agent_id, f"{agent_id}-fork"):
        with pytest.raises(EffectUnknownError, match="erased or trimmed") as error:
            client.effect(agent, "r", "charge", bank.charge, on_unknown=unknown)
        assert error.value.effect.state == "lost"
        assert client.effect(agent, "r", "charge", bank.charge, on_unknown=lambda: "seen") == "seen"
    assert bank.charges == [1]


def test_trimmed_outcome_is_not_repeated(tmp_path):
    changes = {change.__name__: change for change in (remove, reuse_for_fork, roll_back, revert)}
    bank = Bank()
    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            client.retention.set(versions=1)
            client.effect("kept", "r", "charge", lambda: "receipt")
            for agent_id, change in changes.items():
                start = client.put(agent_id, "plan", 1)
                client.effect(agent_id, "r", "charge", lambda: "receipt")
                change(client, agent_id, start)
        node.kill()
        node.clock_offset_s = 25 * 3600
        node.start()
        with Statehouse(node.url) as client:

            def is_trimmed():
                client.put("clock", "tick", 1)
                *replaced, _ = client.history("revert", "effects/r/charge")
                return all(version.trimmed for version in replaced)

            eventually(is_trimmed)
            assert client.effect("kept", "r", "charge", bank.charge) == "receipt"
            for agent_id in changes:
                with pytest.raises(EffectUnknownError, match="erased or trimmed") as unknown:
                    client.effect(agent_id, "r", "charge", bank.charge, on_unknown="retry")
                client.effects.resolve(agent_id, unknown.value.effect, result="seen")
                assert client.effect(agent_id, "r", "charge", bank.charge) == "seen"
                assert client.effect(agent_id, "new", "charge", lambda: "new") == "new"
    assert bank.charges == []


def test_merge_of_an_unfinished_attempt_does_not_reopen_the_effect(client, agent_id):
    bank, fork = Bank(), f"{agent_id}-fork"
    client.put(agent_id, "plan", 1)
    client.fork(agent_id, fork)
    interrupt(client, fork)
    client.effect(agent_id, "r", "charge", bank.charge)
    client.merge(fork, agent_id, strategy="source")
    assert client.effect(agent_id, "r", "charge", bank.charge, on_unknown="retry") == {"receipt": 1}


def test_inherited_attempt_does_not_reopen_the_effect_of_a_reused_name(client, agent_id):
    client.effect(agent_id, "r", "charge", lambda: "first")
    interrupt(client, f"{agent_id}-template")
    reuse_for_fork(client, agent_id, 0)
    assert client.effects.list_unknown(agent_id) == []
    assert client.effect(agent_id, "r", "charge", lambda: "second", on_unknown="retry") == "first"


@pytest.mark.parametrize("outcome", [{"result": "the fork's"}, {"error": "declined"}])
def test_merged_outcome_does_not_replace_the_agents_own_result(client, agent_id, outcome):
    fork = f"{agent_id}-fork"
    client.put(agent_id, "plan", 1)
    client.fork(agent_id, fork)
    interrupt(client, fork)
    client.effects.resolve(fork, *client.effects.list_unknown(fork), **outcome)
    client.effect(agent_id, "r", "charge", lambda: "own")
    client.merge(fork, agent_id, strategy="source")
    assert client.effect(agent_id, "r", "charge", lambda: "second") == "own"


@pytest.mark.parametrize("unknown", ["never", False])
def test_invalid_unknown_does_not_repeat_the_action(client, agent_id, unknown):
    bank = Bank()
    interrupt(client, agent_id)
    with pytest.raises(InvalidRequestError, match="unknown must be"):
        client.effect(agent_id, "r", "charge", bank.charge, on_unknown=unknown)
    assert bank.charges == []


def test_resolve_effect_does_not_overwrite_an_outcome(client, agent_id):
    interrupt(client, agent_id)
    (effect,) = client.effects.list_unknown(agent_id)
    client.effect(agent_id, "r", "charge", lambda: "receipt", on_unknown="retry")
    with pytest.raises(EffectUnknownError, match="is now done"):
        client.effects.resolve(agent_id, effect, error="never happened")


def test_owner_resolves_an_effect_through_its_claim(client, agent_id):
    interrupt(client, agent_id)
    with client.claim(agent_id) as claim:
        claim.client.effects.resolve(
            agent_id, *client.effects.list_unknown(agent_id), result="seen"
        )
        assert claim.client.effect(agent_id, "r", "charge", Bank().charge) == "seen"


def test_attempts_share_the_idempotency_key_and_get_increasing_tokens(client, agent_id):
    contexts = []

    def time_out(context):
        contexts.append(context)
        raise TimeoutError

    with pytest.raises(TimeoutError):
        client.effect(agent_id, "r", "charge", time_out, ttl=1)
    client.fork(agent_id, f"{agent_id}-fork")
    client.effect(f"{agent_id}-fork", "r", "charge", contexts.append, on_unknown="retry")
    client.effect(agent_id, "r", "charge", contexts.append, on_unknown=contexts.append)
    assert len({context.idempotency_key for context in contexts}) == 1
    assert contexts[0].token < contexts[1].token < contexts[2].token == contexts[-1].token
    client.effect(agent_id, "r", "charge", contexts.append, key="other")
    assert contexts[-1].idempotency_key != contexts[0].idempotency_key
    assert client.effect(agent_id, "r", "default", lambda order=7: order) == 7


def test_paused_worker_and_its_successor_send_the_same_idempotency_key(client, agent_id):
    sent = {}

    def send(context):
        return sent.setdefault(context.idempotency_key, f"letter {len(sent) + 1}")

    def pause_and_send(context):
        client.leases.revoke(agent_id, "effects/r/send")
        client.effect(agent_id, "r", "send", send, on_unknown=lambda: None, ttl=1)
        return send(context)

    with pytest.raises(EffectUnknownError, match="taken over"):
        client.effect(agent_id, "r", "send", pause_and_send)
    assert list(sent.values()) == ["letter 1"]


@pytest.mark.parametrize("is_claimed", [False, True])
def test_second_result_is_in_the_error_and_not_in_the_log(client, agent_id, caplog, is_claimed):
    def pause_and_order():
        for lease in client.leases.list(agent_id):
            client.leases.revoke(agent_id, lease.name)
        client.effect(agent_id, "r", "order", lambda: "receipt-2", on_unknown="retry")
        return "receipt-1"

    def order():
        if not is_claimed:
            return client.effect(agent_id, "r", "order", pause_and_order)
        with client.claim(agent_id) as claim:
            return claim.client.effect(agent_id, "r", "order", pause_and_order)

    with pytest.raises(EffectNotRecordedError, match="may have run twice") as raised:
        order()
    assert raised.value.result == "receipt-1"
    assert isinstance(raised.value.__cause__, StaleOwnerError) == is_claimed
    assert caplog.text.count("may have run twice") == 1
    assert "receipt-" not in caplog.text + str(raised.value)
    versions = [version.value for version in client.history(agent_id, "effects/r/order")]
    assert [version.get("result") for version in versions] == [None, None, "receipt-2"]


def test_outcome_that_arrives_just_before_a_retry_is_returned(client, agent_id):
    bank = Bank()
    interrupt(client, agent_id)
    (effect,) = client.effects.list_unknown(agent_id)

    def find_nothing():
        with suppress(EffectUnknownError):  # It may be asked twice.
            client.effects.resolve(agent_id, effect, result="late")

    assert client.effect(agent_id, "r", "charge", bank.charge, on_unknown=find_nothing) == "late"
    assert bank.charges == []


@pytest.mark.parametrize("suffix", ["", "\n\x00\x7f\x85" + "🙂" * 500], ids=["plain", "no_name"])
def test_lease_is_held_under_the_actor(client, agent_id, suffix):
    def holder():
        return client.leases.list(agent_id)[0].holder

    assert client.effect(agent_id, "r", "look", holder, actor=f"anna{suffix}").startswith("anna")


def test_worker_that_lost_its_lease_does_not_start_the_action(client, agent_id):
    bank = Bank()
    interrupt(client, agent_id)

    def pause():
        if client.leases.list(agent_id):  # It may be asked twice.
            client.leases.revoke(agent_id, "effects/r/charge")

    with pytest.raises(LeaseLostError):
        client.effect(agent_id, "r", "charge", bank.charge, on_unknown=pause)
    assert bank.charges == []


def test_parallel_threads_of_a_claim_run_the_action_once(client, agent_id, monkeypatch):
    bank, has_begun, second_call_started = Bank(), Event(), Event()
    wait_for_end = leases._wait_for_end

    def signal_then_wait(*arguments):
        second_call_started.set()
        return wait_for_end(*arguments)

    def slow_charge():
        has_begun.set()
        assert second_call_started.wait(TIMEOUT_S)
        return bank.charge()

    monkeypatch.setattr(leases, "_wait_for_end", signal_then_wait)
    with client.claim(agent_id) as claim, ThreadPoolExecutor() as pool:
        first = pool.submit(claim.client.effect, agent_id, "r", "charge", slow_charge)
        assert has_begun.wait(TIMEOUT_S)
        assert (
            claim.client.effect(
                agent_id, "r", "charge", bank.charge, on_unknown=second_call_started.set
            )
            == first.result()
        )
    assert bank.charges == [1]


def test_action_that_blocks_the_event_loop_keeps_its_lease_and_claim(cluster, client, agent_id):
    async def block():
        # Blocks until the cluster has expired a value that outlives both leases' ttl.
        commit_ts = client.put(f"{agent_id}-timer", "timer", True, ttl=3)
        with closing(client.replay(f"{agent_id}-timer", commit_ts + 1, follow=True)) as events:
            next(events)
        return [lease.name for lease in client.leases.list(agent_id)]

    async def work():
        async with (
            AsyncStatehouse(cluster.endpoints) as async_client,
            async_client.claim(agent_id, ttl=2) as claim,
        ):
            return await claim.client.effect(agent_id, "r", "charge", block)

    assert asyncio.run(work()) == ["", "effects/r/charge"]


CRASHING_WORKER_SCRIPT = """
import os, signal, sys
from pathlib import Path
from statehouse import Statehouse

bank, agent, crash_point = Path(sys.argv[1]), sys.argv[2], sys.argv[3]

def maybe_crash(point):
    if point == crash_point:
        os.kill(os.getpid(), signal.SIGKILL)

def charge(order):
    maybe_crash(f"before {order}")
    with bank.open("a") as file:
        file.write(f"{order}\\n")
    maybe_crash(f"after {order}")
    return f"receipt {order}"

def find(order):
    return f"receipt {order}" if f"{order}\\n" in bank.read_text() else None

with Statehouse() as client:
    for order in range(3):
        client.effect(
            agent, "r", "charge", lambda: charge(order), key=str(order),
            on_unknown=lambda: find(order),
        )
        maybe_crash(f"recorded {order}")
"""


@pytest.mark.slow
def test_process_killed_at_every_stage_charges_each_order_once(cluster, client, agent_id, tmp_path):
    bank = tmp_path / "bank"
    bank.touch()
    environment = {**os.environ, "STATEHOUSE_URL": cluster.endpoints}
    for crash_point in ("before 0", "after 0", "recorded 0", "after 1", "before 2", "never"):
        command = [sys.executable, "-c", CRASHING_WORKER_SCRIPT, str(bank), agent_id, crash_point]
        result = subprocess.run(command, env=environment, check=False)
        assert result.returncode == (0 if crash_point == "never" else -signal.SIGKILL), crash_point
        # Revoke the dead process's leases, or the next run would wait for them to expire.
        for lease in client.leases.list(agent_id):
            client.leases.revoke(agent_id, lease.name)
    assert bank.read_text().split() == ["0", "1", "2"]


def test_unknown_effects_ignores_application_keys_under_the_same_prefix(client, agent_id):
    client.put(agent_id, "effects/sound", 1)
    assert client.effects.list_unknown(agent_id) == []


@dataclass
class Receipt:
    amount: Decimal


def test_typed_result_is_the_same_at_every_call(client, agent_id):
    receipt = Receipt(Decimal("1.10"))
    charge = partial(client.effect, agent_id, "r", "charge", [receipt].pop, arguments=receipt)
    assert charge() == {"amount": "1.10"}
    assert charge(type=Receipt) == receipt
    with pytest.raises(EffectResultError, match="not a valid int"):
        charge(type=int)


@pytest.mark.parametrize("problem", ["unsupported", "too large"])
def test_effect_whose_result_cannot_be_stored_is_not_run_again(client, agent_id, problem):
    result = object() if problem == "unsupported" else "x" * limits.VALUE_BYTES_MAX
    charge = partial(client.effect, agent_id, "r", "charge", [result].pop, on_unknown="retry")
    for expected in (result, None):
        with pytest.raises(EffectResultError, match="happened") as caught:
            charge()
        assert caught.value.result is expected
    assert client.effects.list_unknown(agent_id) == []
    with pytest.raises(EffectUnknownError):
        client.effects.resolve(agent_id, caught.value.effect, error="it did not happen")
    client.effects.resolve(agent_id, caught.value.effect, result="receipt")
    assert charge() == "receipt"
    client.rollback(agent_id, caught.value.effect.commit_ts)
    assert charge() == "receipt"


def test_unsupported_type_is_rejected_before_the_action(client, agent_id):
    bank = Bank()
    with pytest.raises(InvalidRequestError, match="not supported"):
        client.effect(agent_id, "r", "charge", bank.charge, type="Receipt")
    assert bank.charges == []


def test_error_of_an_action_has_no_internal_context(client, agent_id):
    with pytest.raises(ZeroDivisionError) as raised:
        client.effect(agent_id, "run", "divide", lambda: 1 / 0)
    assert raised.value.__context__ is None
