"""The agent's state in Statehouse: questions, plans, steps and results.

    session/current               the ID of the latest session
    session/ID/question           the question, and the directory that it is about
    session/ID/plan               a readable outline of the plan
    session/ID/step/0001          a decided action; version 2 marks it as done
    tool/ID/0001                  a tool's result
    note/ID/0002, final/ID        a note; the final answer

A step is two transactions with preconditions: decide (the step must not exist) and finish (it must
be unchanged). A second attempt, by another process or after a crash, gets a ConflictError and
continues from the stored state, so no step is recorded twice. The SDK deduplicates retried commits.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from planner import FINAL, NOTE, Action, Step

from statehouse import Statehouse, Transaction

ACTOR = "agent_research"
CURRENT = "session/current"
DELETE_BATCH_SIZE = 500

Acknowledged = Callable[[str, int, dict[str, int]], None]
"""Called after each commit with its kind, its commit_ts and the new version of each key."""


@dataclass(frozen=True, slots=True)
class Session:
    """A question and the progress on it. Only the last step may lack a result."""

    id: str
    question: str
    directory: str
    steps: list[Step]
    answer: str | None


class Memory:
    """One agent's memory."""

    def __init__(self, client: Statehouse, agent_id: str, acknowledged: Acknowledged) -> None:
        self._client = client
        self._agent_id = agent_id
        self._acknowledged = acknowledged

    def start(self, question: str, directory: str, outline: list[str]) -> Session:
        """Store a new question and make it the current session."""
        session = Session(uuid.uuid4().hex[:8], question, directory, [], None)
        prefix = f"session/{session.id}"
        with self._transaction(session.id, "asked") as tx:
            tx.put(self._agent_id, CURRENT, {"id": session.id})
            request = {"question": question, "directory": directory}
            tx.put(self._agent_id, f"{prefix}/question", request, if_absent=True)
            tx.put(self._agent_id, f"{prefix}/plan", {"steps": outline}, if_absent=True)
        self._report("asked", tx, [CURRENT, f"{prefix}/question", f"{prefix}/plan"])
        return session

    def current(self) -> Session | None:
        """Read the latest session from one snapshot, or return None if there is none."""
        records = self._client.snapshot(self._agent_id).records
        if CURRENT not in records:
            return None
        identifier: str = _field(records[CURRENT].value, "id")
        prefix = f"session/{identifier}"
        request = records[f"{prefix}/question"].value
        steps: list[Step] = []
        for key, record in records.items():
            if key.startswith(f"{prefix}/step/"):
                action = Action(**_field(record.value, "action"))
                done: bool = _field(record.value, "done")
                result_key = _result_key(identifier, len(steps) + 1, action)
                steps.append(
                    Step(action, _field(records[result_key].value, "result") if done else None)
                )
        final = records.get(f"final/{identifier}")
        answer = _field(_field(final.value, "result"), "text") if final else None
        return Session(
            identifier,
            _field(request, "question"),
            _field(request, "directory"),
            steps,
            answer,
        )

    def decide(self, session: Session, number: int, action: Action) -> None:
        """Store the action for a step. Raises ConflictError if it already has one."""
        key = _step_key(session.id, number)
        with self._transaction(session.id, "decided", number) as tx:
            record = {"action": action.to_dict(), "done": False}
            tx.put(self._agent_id, key, record, if_absent=True)
        self._report("decided", tx, [key])

    def finish(self, session: Session, number: int, step: Step) -> None:
        """Store the result of a step. Raises ConflictError if it already has one."""
        key = _step_key(session.id, number)
        result_key = _result_key(session.id, number, step.action)
        with self._transaction(session.id, "done", number) as tx:
            outcome = {"tool": step.action.tool, "result": step.result}
            tx.put(self._agent_id, result_key, outcome, if_absent=True)
            record = {"action": step.action.to_dict(), "done": True}
            tx.put(self._agent_id, key, record, if_version=1)
        self._report("done", tx, [result_key, key])

    def reset(self) -> int:
        """Delete all of the agent's keys, keeping their history, and return how many."""
        keys = self._client.list_keys(self._agent_id)
        for start in range(0, len(keys), DELETE_BATCH_SIZE):
            batch = keys[start : start + DELETE_BATCH_SIZE]
            with self._client.begin_transaction(actor=ACTOR, reason="reset") as tx:
                for key in batch:
                    tx.delete(self._agent_id, key)
            self._report("reset", tx, batch)
        return len(keys)

    def _transaction(self, session_id: str, reason: str, number: int = 0) -> Transaction:
        call = f"{session_id}/{number:04}" if number else ""
        return self._client.begin_transaction(
            actor=ACTOR, reason=reason, run_id=session_id, tool_call_id=call
        )

    def _report(self, kind: str, tx: Transaction, keys: list[str]) -> None:
        self._acknowledged(kind, tx.commit_ts or 0, dict(zip(keys, tx.versions, strict=True)))


def _step_key(session_id: str, number: int) -> str:
    return f"session/{session_id}/step/{number:04}"


def _result_key(session_id: str, number: int, action: Action) -> str:
    if action.tool == FINAL:
        return f"final/{session_id}"
    return f"{'note' if action.tool == NOTE else 'tool'}/{session_id}/{number:04}"


def _field(value: Any, name: str) -> Any:
    return value[name]
