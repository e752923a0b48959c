"""Describes effects: what an agent did to the outside world, or began to do."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote, unquote

from statehouse.models.history import KeyVersion
from statehouse.models.leases import LeaseToken
from statehouse.models.state import Model, StateResult

BEGUN: Final = "begun"
DONE: Final = "done"
FAILED: Final = "failed"
LOST: Final = "lost"


@dataclass(frozen=True, slots=True)
class Effect(Model):
    """One effect of a run, as it is recorded.

    state is ``begun``, ``done`` (with its result), ``failed`` (with its error) or ``lost`` (its
    record was erased or trimmed, so it may have finished).
    """

    run_id: str
    name: str
    key: str
    arguments: Any
    state: str = BEGUN
    result: Any = None
    error: str = ""
    commit_ts: int = 0
    """The commit that recorded this state."""
    idempotency_key: str = ""
    """What its action was given; empty in records of earlier releases."""

    @property
    def has_ended(self) -> bool:
        """Whether its outcome is on record."""
        return self.state in (DONE, FAILED)

    @property
    def place(self) -> str:
        """The key of the agent under which the effect is recorded."""
        names = (self.run_id, self.name, self.key) if self.key else (self.run_id, self.name)
        return "effects/" + "/".join(quote(name, safe=" :@+,=") for name in names)

    def in_agent(self, namespace: str, agent_id: str) -> Effect:
        """Returns the effect with its idempotency key.

        The key is derived from names alone, so it survives the loss of the record.
        """
        names = json.dumps([namespace, agent_id, self.run_id, self.name, self.key])
        return replace(self, idempotency_key=sha256(names.encode()).hexdigest()[:32])

    def to_record(self) -> dict[str, Any]:
        """What is recorded under `place`."""
        record = {"state": self.state, "arguments": self.arguments}
        if self.idempotency_key:
            record["idempotency_key"] = self.idempotency_key
        if self.state == DONE:
            record["result"] = self.result
        elif self.state == FAILED:
            record["error"] = self.error
        return record

    @staticmethod
    def is_record_key(key: str) -> bool:
        """Whether a key under ``effects/`` has the form of an effect's record."""
        return key.count("/") in (2, 3)

    @classmethod
    def named(cls, place: str) -> Effect:
        """The effect that is recorded under this key, without its arguments and state."""
        _, run_id, name, *key = map(unquote, place.split("/"))
        return cls(run_id, name, "".join(key), None)

    @classmethod
    def of(cls, record: StateResult | KeyVersion) -> Effect:
        """The effect in a record."""
        return replace(cls.named(record.key), **record.value, commit_ts=record.commit_ts)

    def __str__(self) -> str:
        which = f" {self.key!r}" if self.key else ""
        return f"effect {self.name!r}{which} of run {self.run_id!r}"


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
        """Calls the function, with this context if it has a required positional parameter."""
        try:
            first = next(iter(inspect.signature(function).parameters.values()))
        except (StopIteration, ValueError):  # Some built-in functions have no signature.
            return function()
        is_positional = first.kind in (first.POSITIONAL_ONLY, first.POSITIONAL_OR_KEYWORD)
        return function(self) if is_positional and first.default is first.empty else function()
