"""Appends, increments and creations that users add to their commits, on a separate agent.

At the end of a run, the log is replayed into a dictionary. The result must match both the cluster's
state and the responses that users received.
"""

import json
from random import Random

from statehouse_proto.v2 import state_pb2 as state
from statehouse_server.storage.views import StateView

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE

_AGENT = "tally"
_KEYS = ("n", "m", "either")
"""The last key holds a number or a string, whichever is written first."""
_STRING_VALUE = b'"text"'
_OPERATIONS_MAX = 3


class AtomicOperations:
    """The operations submitted for the agent, and their results."""

    def __init__(self) -> None:
        self._submitted: dict[str, list[state.Operation]] = {}
        self._results: dict[str, dict[int, object]] = {}
        """By transaction id: the results of its operations, by operation index."""
        self._rejected: list[str] = []
        """Transactions rejected for incrementing a string that another transaction wrote."""

    def add_to(self, request: state.CommitRequest, random: Random) -> None:
        """Append random operations to a commit."""
        for _ in range(random.randint(0, _OPERATIONS_MAX)):
            operation = request.operations.add(namespace=NAMESPACE, agent_id=_AGENT)
            kind = random.choice((state.ACTION_APPEND, state.ACTION_ADD, state.ACTION_CREATE))
            operation.action = kind
            operation.key = "list/" if kind == state.ACTION_APPEND else random.choice(_KEYS)
            operation.value.json = b"%d" % random.randint(-9, 9)
            if kind == state.ACTION_CREATE and operation.key == _KEYS[-1]:
                operation.value.json = _STRING_VALUE
        self._submitted[request.txn_id] = list(request.operations)

    def record_response(self, txn_id: str, response: state.CommitResponse) -> None:
        """Record the results that a user received."""
        self._results[txn_id] = {
            result.operation: getattr(result, str(result.WhichOneof("result")))
            for result in response.results
        }

    def record_rejection(self, txn_id: str) -> None:
        """Record that an increment was rejected because the value was not an integer."""
        if not any(operation.value.json == _STRING_VALUE for operation in self._submitted[txn_id]):
            self._rejected.append(txn_id)

    def check(self, view: StateView) -> None:
        """Raise Violation if the cluster differs from the model."""
        model: dict[str, object] = {}
        for event in view.events():
            submitted = self._submitted.get(event.txn_id, ())
            results = {
                index: result
                for index, operation in enumerate(submitted)
                if operation.agent_id == _AGENT
                and (result := _apply(model, operation, event.commit_ts, index)) is not None
            }
            returned = self._results.get(event.txn_id, results)
            if returned != results:
                raise Violation(f"{event.txn_id} returned {returned}, expected {results}")
        if self._rejected and not isinstance(model.get(_KEYS[-1]), str):
            raise Violation(f"increments in {self._rejected} were rejected, but no key is a string")
        actual = {row.key: json.loads(row.value) for row in view.scan(NAMESPACE, _AGENT)}
        if actual != model:
            raise Violation(f"agent {_AGENT} has {actual}, expected {model}")


def _apply(
    model: dict[str, object], operation: state.Operation, commit_ts: int, index: int
) -> object:
    """Apply one operation to the model, and return its result, if it has one."""
    key, value = operation.key, json.loads(operation.value.json)
    if operation.action == state.ACTION_APPEND:
        key = f"{key}{commit_ts:016}-{index:04}"
        model[key] = value
        return key
    if operation.action == state.ACTION_CREATE:
        if key in model:
            return True
        model[key] = value
        return None
    before = model.get(key, 0)
    if not isinstance(before, int):
        raise Violation(f"commit {commit_ts} added to {key}, which holds {before!r}")
    model[key] = before + value
    return model[key]
