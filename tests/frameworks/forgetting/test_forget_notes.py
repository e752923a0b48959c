"""What `forget` does with the `reason`, `actor` and `extra` of commits, and says about them."""

import pytest
from statehouse.cli.main import run
from statehouse.conversations import find_threads
from statehouse.forgetting import ForgetIncompleteError, forget
from statehouse.integrations.chat import Chat
from statehouse.models import Grant

from statehouse import Statehouse
from tests.compat import frozen
from tests.fixtures import clients
from tests.frameworks.releases import frozen_support
from tests.frameworks.support.forget_support import EMAIL, history_of
from tests.helpers.secure_cluster import SecureCluster

ADA = {"metadata": {"user_id": "ada"}, "reason": "request", "check": [EMAIL]}


client = clients.in_new_namespace


def say(client, user, reason, *, also=None):
    with Chat(user, client, metadata={"user_id": user}).step(reason=reason) as step:
        step.append({"role": "user", "content": "Hi"})
        if also:
            step.put(also, "total", 1)


def incomplete(client, **arguments):
    with pytest.raises(ForgetIncompleteError) as raised:
        forget(client, **ADA | arguments)
    return raised.value


def names(items):
    return [item.name for item in items]


@pytest.mark.parametrize("erase", [[], ["own-keys"]], ids=["searched after", "searched before"])
def test_a_checked_text_in_the_customers_reason_goes_with_her_thread(client, erase):
    say(client, "ada", f"{EMAIL} asked")
    say(client, "bob", "bob asked")
    plan = forget(client, **ADA, dry_run=True)
    assert (plan.problems, plan.note_count) == ((), 1)
    assert forget(client, **ADA, erase=erase).note_count == 0
    assert (EMAIL in history_of(client), "bob asked" in history_of(client)) == (False, True)


def test_the_preview_counts_a_note_that_a_kept_value_loses(url, client, capsys):
    say(client, "ada", f"{EMAIL} asked", also="ledger")
    plan = forget(client, **ADA, keep=["ledger"], dry_run=True)
    assert (plan.problems, plan.shared_note_count) == ((), 1)
    run(["--url", url, "--namespace", client.namespace, "forget", "user_id=ada", "--dry-run"])
    assert "Up to 1 of them also wrote values that stay" in capsys.readouterr().out
    forget(client, **ADA, keep=["ledger"])
    assert (client.get("ledger", "total"), EMAIL in history_of(client)) == (1, False)


def test_a_checked_text_in_another_commits_note_proposes_what_it_wrote(client):
    say(client, "bob", f"referred by {EMAIL}")
    client.put("desk", "refund/7", 40, actor=EMAIL)
    client.put("desk", "refund/8", 50, reason="stays")
    proposed = incomplete(client).report.proposed
    assert names(proposed) == ["chat/bob", "desk/refund/7"]
    assert "the reason, actor or extra of a commit" in proposed[1].why
    forget(client, **ADA, erase=names(proposed))
    assert (EMAIL in history_of(client), "stays" in history_of(client)) == (False, True)


def test_a_checked_text_in_an_erasures_reason_fails_and_says_why(client):
    client.put("desk", "refund/7", 40)
    client.erase("desk", key="refund/7", reason=f"{EMAIL} asked")
    error = incomplete(client)
    assert ("audit record" in str(error), error.report.proposed) == (True, ())


def test_a_note_that_a_limited_user_left_goes_when_another_repeats_the_request(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        grants = Grant.on("default/*", "read"), Grant.on("default/chat/*", "erase")
        cluster.create_user("desk", *grants)
        with cluster.client() as admin, cluster.client("desk") as desk:
            say(admin, "ada", f"{EMAIL} asked", also="ledger")
            unchecked = ADA | {"check": []}
            assert forget(desk, **unchecked, keep=["ledger"]).denied_note_count == 1
            assert "an agent that you may not erase" in str(incomplete(desk, keep=["ledger"]))

            Chat("ada", admin, metadata={"user_id": "bob"}).append({"role": "user", "content": "?"})
            plan = forget(admin, **ADA, keep=["ledger"], dry_run=True)
            assert (plan.problems, plan.note_count) == ((), 1)
            assert forget(admin, **ADA, keep=["ledger"]).denied_note_count == 0
            assert EMAIL not in history_of(admin)
            assert (admin.get("ledger", "total"), len(Chat("ada", admin).messages())) == (1, 1)


def test_notes_from_before_level_7_are_counted_and_fail_only_a_check(tmp_path, monkeypatch):
    copy = frozen.Frozen("0.15.0", tmp_path)
    copy.set_clock(monkeypatch)
    with Statehouse(str(copy.path / "embedded"), frozen_support.NAMESPACE) as client:
        (thread,) = find_threads(client, metadata={"user_id": "ada"})
        reasons = [event.metadata.reason for event in client.replay(thread.agent_id)]
        plan = forget(client, metadata={"user_id": "ada"}, dry_run=True)
        decisions = {
            "keep": names(plan.proposed),
            "accept": {kind: len(places) for kind, places in plan.gaps.items()},
        }
        report = forget(client, **ADA | {"check": []}, **decisions)
        assert report.old_note_count >= len(list(filter(None, reasons))) > 0
        error = incomplete(client, check=[max(reasons, key=len)], **decisions)
        assert "before feature level 7, which cannot be erased" in str(error)
