"""Appends, sums and creations that users add to their commits, on an agent of their own.

At the end a dictionary goes through the log: it must come to the state that the cluster has, and to
what each user was answered.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from statehouse_proto.v2 import state_pb2 as state

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE

if TYPE_CHECKING:
    from random import Random

    from statehouse_server.storage.views import StateView

_AGENT = "tally"
_KEYS = ("n", "m", "either")
"""The last one holds a number or a text, whichever comes first."""
_TEXT = b'"text"'
_ASKED_MAX = 3


class Tallies:
    """What was asked of the agent, and what was answered."""

    def __init__(self) -> None:
        self._asked: dict[str, list[state.Operation]] = {}
        self._answers: dict[str, dict[int, object]] = {}
        """By transaction: the result of each operation that has one, by its place."""
        self._refused: list[str] = []
        """Transactions that were refused because a key that another one wrote holds a text."""

    def add_to(self, request: state.CommitRequest, random: Random) -> None:
        """Adds operations to a commit, behind its own."""
        for _ in range(random.randint(0, _ASKED_MAX)):
            operation = request.operations.add(namespace=NAMESPACE, agent_id=_AGENT)
            kind = random.choice((state.ACTION_APPEND, state.ACTION_ADD, state.ACTION_CREATE))
            operation.action = kind
            operation.key = "list/" if kind == state.ACTION_APPEND else random.choice(_KEYS)
            operation.value.json = b"%d" % random.randint(-9, 9)
            if kind == state.ACTION_CREATE and operation.key == _KEYS[-1]:
                operation.value.json = _TEXT
        self._asked[request.txn_id] = list(request.operations)

    def answered(self, txn_id: str, response: state.CommitResponse) -> None:
        """Keeps what a user was told."""
        self._answers[txn_id] = {
            result.operation: getattr(result, str(result.WhichOneof("result")))
            for result in response.results
        }

    def refused(self, txn_id: str) -> None:
        """Keeps that a sum was refused for want of a number."""
        if not any(one.value.json == _TEXT for one in self._asked[txn_id]):
            self._refused.append(txn_id)

    def judge(self, view: StateView) -> None:
        """Raises Violation where the cluster and the dictionary differ."""
        held: dict[str, object] = {}
        for event in view.events():
            asked = self._asked.get(event.txn_id, ())
            results = {
                place: result
                for place, one in enumerate(asked)
                if one.agent_id == _AGENT
                and (result := _apply(held, one, event.commit_ts, place)) is not None
            }
            told = self._answers.get(event.txn_id, results)
            if told != results:
                raise Violation(f"{event.txn_id} was told {told}, and came to {results}")
        if self._refused and not isinstance(held.get(_KEYS[-1]), str):
            raise Violation(f"sums of {self._refused} were refused, and no key holds a text")
        there = {one.key: json.loads(one.value) for one in view.scan(NAMESPACE, _AGENT)}
        if there != held:
            raise Violation(f"agent {_AGENT} holds {there}, and should hold {held}")


def _apply(
    held: dict[str, object], operation: state.Operation, commit_ts: int, place: int
) -> object:
    """Does one operation; returns its result, None if it needs none."""
    key, value = operation.key, json.loads(operation.value.json)
    if operation.action == state.ACTION_APPEND:
        key = f"{key}{commit_ts:016}-{place:04}"
        held[key] = value
        return key
    if operation.action == state.ACTION_CREATE:
        if key in held:
            return True
        held[key] = value
        return None
    before = held.get(key, 0)
    if not isinstance(before, int):
        raise Violation(f"commit {commit_ts} added to {key}, which holds {before!r}")
    held[key] = before + value
    return held[key]
