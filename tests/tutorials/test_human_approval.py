"""Second tutorial: each refund is paid once although workers race and one of them dies."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from statehouse import ConflictError, Statehouse
from tests.helpers import markdown
from tests.helpers.waiting import TIMEOUT_S, eventually

PAGE = Path(__file__).resolve().parents[2] / "docs/tutorials/2-human-approval.md"
REFUNDS = 20
AMOUNT = 7
REFUND = {"customer": "Ada", "amount": AMOUNT}


@pytest.fixture
def approver(cluster, agent_id, monkeypatch):
    """A client of this test's namespace, which the workers also use."""
    monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", agent_id)
    with Statehouse() as client:
        yield client


def _start(directory, name):
    return subprocess.Popen(
        [sys.executable, "worker.py", name],
        cwd=directory,
        env=os.environ,
        stdout=subprocess.PIPE,
        text=True,
    )


def _approve(client, number):
    """Approve a refund; return 1 if this was the first approval, otherwise 0."""
    try:
        with client.begin_transaction(actor="human") as tx:
            tx.write("desk", f"approval/{number}", {"refund": REFUND}, if_absent=True)
    except ConflictError:
        return 0
    return 1


def test_racing_workers_pay_each_refund_once(approver, tmp_path):
    markdown.save(markdown.snippets(PAGE.name, PAGE.read_text("utf-8")), tmp_path)
    with approver.begin_transaction() as tx:
        tx.write("bank", "balance", 1000)
        for number in range(REFUNDS):
            tx.write("desk", f"refund/{number}", REFUND)
    workers = [_start(tmp_path, name) for name in ("anna", "ben", "carol")]
    with ThreadPoolExecutor(2) as humans:
        approved = sum(humans.map(lambda n: _approve(approver, n % REFUNDS), range(2 * REFUNDS)))
    assert approved == REFUNDS
    eventually(
        lambda: len(approver.list_keys("bank", prefix="payment/")) >= 3,
        description="the first payments",
    )
    workers[0].kill()
    with approver.begin_transaction() as tx:
        tx.write("desk", "closed", True)
    lines = [
        line for worker in workers for line in worker.communicate(timeout=TIMEOUT_S)[0].splitlines()
    ]

    assert [worker.returncode for worker in workers] == [-9, 0, 0]
    payment_records = approver.scan_prefix("bank", "payment/")
    assert len(payment_records) == REFUNDS
    assert {record.version for record in payment_records} == {1}
    assert approver.get_state("bank", "balance").value == 1000 - REFUNDS * AMOUNT
    assert len(lines) == len(set(lines)) <= REFUNDS, "two workers reported the same payment"
    events = list(approver.replay("bank"))
    payments = [op for event in events for op in event.operations if op.key != "balance"]
    assert len(payments) == REFUNDS
    assert all(len(event.metadata.caused_by) == 1 for event in events[1:])
