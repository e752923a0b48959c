"""Records of an agent's external side effects."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse.models.events import LeaseChange, Operation
from statehouse.models.history import KeyVersion
from statehouse.models.leases import LeaseToken
from statehouse.models.state import Model, StateResult

BEGUN: Final = "begun"
DONE: Final = "done"
FAILED: Final = "failed"
LOST: Final = "lost"
WITHDRAWN: Final = "withdrawn"
"""No record has this state. It marks the deletion of a start whose action was never called."""

STATE_METADATA: Final = "effect.state"
"""A metadata key in each commit of an attempt. Commits that only copy the record lack it."""


@dataclass(frozen=True, slots=True)
class Effect(Model):
    """The record of one effect in a run.

    Attributes:
        run_id: The run that it belongs to.
        name: The effect's name.
        key: Distinguishes effects with the same name in one run.
        arguments: The recorded arguments.
        state: `begun`, `done`, `failed`, or `lost` if the record was erased or trimmed, in which
            case the effect may have finished.
        result: The action's result, if the state is `done`.
        error: The class and message of the exception that the attempt raised, if any, such as
            `CardDeclined: no funds`, or the text that was passed to `effects.resolve`. An HTTP
            library's message is replaced by a summary. If the state is `done`, it is empty or says
            why the result could not be stored.
        commit_ts: The commit that recorded this state.
        idempotency_key: The key passed to the action.
        agent_id: The agent that stores the record.
    """

    run_id: str
    name: str
    key: str
    arguments: Any
    state: str = BEGUN
    result: Any = None
    error: str = ""
    commit_ts: int = 0
    idempotency_key: str = ""
    agent_id: str = ""

    @property
    def has_ended(self) -> bool:
        """Whether the outcome is recorded."""
        return self.state in (DONE, FAILED)

    @property
    def record_key(self) -> str:
        """The key under which the effect is recorded."""
        names = (self.run_id, self.name, self.key) if self.key else (self.run_id, self.name)
        return "effects/" + "/".join(quote(name, safe=" :@+,=") for name in names)

    def in_agent(self, namespace: str, agent_id: str) -> Effect:
        """Return the effect with its agent and its idempotency key.

        The key is derived from names alone, so it survives the loss of the record.
        """
        names = json.dumps([namespace, agent_id, self.run_id, self.name, self.key])
        key = sha256(names.encode()).hexdigest()[:32]
        return replace(self, agent_id=agent_id, idempotency_key=key)

    def to_record(self) -> dict[str, Any]:
        """Return the value that is stored under `record_key`."""
        # The outcome comes first, because a line that shows the record may be cut.
        record: dict[str, Any] = {"state": self.state}
        if self.state == FAILED or self.error:
            record["error"] = self.error
        if self.state == DONE:
            record["result"] = self.result
        record["arguments"] = self.arguments
        if self.idempotency_key:
            record["idempotency_key"] = self.idempotency_key
        return record

    @staticmethod
    def is_record_key(key: str) -> bool:
        """Return whether a key under `effects/` has the form of an effect's record."""
        return key.count("/") in (2, 3)

    @classmethod
    def from_record_key(cls, record_key: str) -> Effect:
        """Parse a record's key into an effect without arguments or state."""
        _, run_id, name, *key = map(unquote, record_key.split("/"))
        return cls(run_id, name, "".join(key), None)

    @classmethod
    def of(cls, record: StateResult | KeyVersion, agent_id: str = "") -> Effect:
        """Decode a stored record."""
        effect = cls.from_record_key(record.key)
        return replace(effect, **record.value, commit_ts=record.commit_ts, agent_id=agent_id)

    def __str__(self) -> str:
        key_suffix = f" {self.key!r}" if self.key else ""
        return f"effect {self.name!r}{key_suffix} of run {self.run_id!r}"


def is_routine_lease(operation: Operation) -> bool:
    """Return whether an operation takes or releases an effect's lease. An expiry is not routine."""
    change = operation.system_change
    if not isinstance(change, LeaseChange) or operation.action == "expire":
        return False
    return change.name.startswith("effects/") and Effect.is_record_key(change.name)


@dataclass(frozen=True, slots=True)
class EffectContext:
    """What an action can send to the outside service so that it rejects duplicates.

    Attributes:
        idempotency_key: 32 hexadecimal digits, the same at every attempt of the effect.
        token: A fencing token, greater at every attempt.
    """

    idempotency_key: str
    token: LeaseToken

    def call(self, function: Callable[..., Any]) -> Any:
        """Call the function, passing this context if it has a required positional parameter."""
        return self._bind(function)()

    def _bind(self, function: Callable[..., Any]) -> Callable[[], Any]:
        try:
            first = next(iter(inspect.signature(function).parameters.values()), None)
        except ValueError:  # Some built-in functions have no signature.
            first = None
        if first is None:
            return function
        is_positional = first.kind in (first.POSITIONAL_ONLY, first.POSITIONAL_OR_KEYWORD)
        takes_context = is_positional and first.default is first.empty
        return partial(function, self) if takes_context else function
