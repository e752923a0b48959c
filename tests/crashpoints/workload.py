"""The workload that runs while a node is crashed: recorded commits of varied sizes."""

from collections.abc import Callable
from pathlib import Path

from statehouse import OutcomeUnknownError, Statehouse, StatehouseError
from tests.chaos.client import event_of, text_of
from tests.checkers import check, history
from tests.checkers.history import now_ns
from tests.helpers.chain import verify_chain

AGENT = "script"
TAGGED_AGENT = "tagged"
"""Each transaction also sets an attribute of this agent to its id."""
KEYS = 7
PADDING_BYTES = (0, 50, 3000, 30_000)
LARGE_BYTES, LARGE_EVERY = 1_100_000, 12
"""Every so many transactions upload a value in parts."""
COMMIT_TIMEOUT_S = 1.0
READ_TIMEOUT_S = 10.0


class Workload:
    """A client whose recorded `history` spans several crashes."""

    def __init__(self, commit_timeout_s: float = COMMIT_TIMEOUT_S) -> None:
        self._commit_timeout_s = commit_timeout_s
        self.history: list[history.Operation] = []
        self._written = 0

    def run(self, endpoints: str, transactions: int, should_continue: Callable[[], bool]) -> None:
        """Commit sequentially, without retries, while `should_continue()` holds."""
        with Statehouse(endpoints, timeout=self._commit_timeout_s) as client:
            for _ in range(transactions):
                if not should_continue():
                    return
                self._commit(client)

    def _commit(self, client: Statehouse) -> None:
        self._written += 1
        number = self._written
        tx = client.begin_transaction(actor="script", reason=f"transaction {number}")
        writes = []
        padding_bytes = PADDING_BYTES[number % len(PADDING_BYTES)]
        padding = "." * (padding_bytes if number % LARGE_EVERY else LARGE_BYTES)
        for step in range(1 + number % 3):
            key = f"k{(number + step) % KEYS}"
            value = None
            if (number + step) % 5 == 0:
                tx.delete(AGENT, key)
            else:
                value = text_of(payload := {"n": number, "pad": padding})
                tx.write(AGENT, key, payload)
            writes.append(history.Write(f"{AGENT}/{key}", value))
        tx.update_attributes(TAGGED_AGENT, set={"txn": tx.txn_id})
        called_at_ns, outcome = now_ns(), history.OK
        try:
            tx.commit()
        except OutcomeUnknownError:
            outcome = history.UNKNOWN
        except StatehouseError:
            outcome = history.FAILED
        self.history.append(
            history.Commit(
                client="script",
                called_at_ns=called_at_ns,
                returned_at_ns=None if outcome == history.UNKNOWN else now_ns(),
                outcome=outcome,
                txn_id=tx.txn_id,
                writes=tuple(writes),
                commit_ts=tx.commit_ts or 0,
                versions=tuple(tx.versions[: len(writes)]),
            )
        )

    def evaluate(self, address: str) -> list[str]:
        """Check the node's event log against the recorded history."""
        with Statehouse(address, timeout=READ_TIMEOUT_S) as client:
            events = [event_of(event) for event in client.replay(AGENT, stale=True)]
            found = [agent.attributes for agent in client.find_agents(stale=True)]
        if found != [{"txn": [event.txn_id]} for event in events[-1:]]:
            return [f"the attribute index has {found}, which is not from the last commit"]
        report = check.check_all(self.history, events)
        undecided = [f"undecided: key {key}" for key in report.undecided]
        return [str(violation) for violation in report.violations] + undecided


def check_disk(data: Path, commit_ts: int) -> list[str]:
    """Check that a stopped node's hash chain is intact and reaches `commit_ts`."""
    try:
        verified_ts = verify_chain(data)
    except Exception as error:
        return [f"the chain on the disk is broken: {error}"]
    return (
        [] if verified_ts >= commit_ts else [f"the disk holds {verified_ts} commits of {commit_ts}"]
    )
