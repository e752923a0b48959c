"""Decides how a rerun answers an effect: from its record, by calling its action, or not at all."""

import builtins
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from secrets import token_hex
from typing import Any

from statehouse._client.calls import effect_outcomes
from statehouse._client.calls.past_reads import PastReads
from statehouse._values import effect_values
from statehouse.errors import EffectUnknownError
from statehouse.models.effects import FAILED, LOST, Effect, EffectContext
from statehouse.models.leases import LeaseToken


class PastEffect:
    """One call of `effect` by a function that is rerun."""

    def __init__(self, past: PastReads, effect: Effect, typed_arguments: Any) -> None:
        self._past = past
        self._effect = effect
        self._typed_arguments = typed_arguments
        self._label = f"{effect.agent_id}/{effect.record_key}"

    def replayed(self, recorded: Effect | None) -> Effect | None:
        """Return the record to answer with, or None if the action is to be called.

        Raise the error that the original got, if its action was interrupted.
        """
        past, effect = self._past, self._effect
        earlier = past.live_outcomes.get(effect.idempotency_key)
        if earlier is not None and self._has_arguments_of(earlier):
            return deepcopy(earlier)
        is_same = recorded is not None and self._has_arguments_of(recorded)
        if effect.name in past.shared.live and not (is_same and effect.arguments is not None):
            return None
        if recorded is not None and recorded.state == LOST:
            raise past.refuse(f"the record of {effect} was erased or trimmed", is_lost=True)
        if recorded is None or not is_same:
            raise past.refuse(
                f"the function called {effect} in {effect.agent_id}, which has no recorded result"
                f" for the arguments {effect.arguments!r:.100}; it did not run. If it only asks,"
                f" as a model's call does, pass live=[{effect.name!r}]. A payment would really be"
                " made, with a new idempotency key"
            )
        if effect.arguments is None:
            past.note_unrecorded(self._label)
        if not recorded.has_ended:
            past.note_approximate(self._label)
            raise _interruption(recorded)
        return recorded

    def _has_arguments_of(self, recorded: Effect) -> bool:
        arguments = recorded.arguments, self._effect.arguments, self._typed_arguments
        return recorded.state != LOST and effect_values.are_same_arguments(*arguments)

    def begin(self) -> EffectContext:
        """Return what to call the action with, unless its result would be of no use."""
        self._past.check_running()
        if self._past.failure is not None:
            raise self._past.failure
        self._past.live[self._label] = None
        # With the original's key, a service could return the original's answer.
        return EffectContext(token_hex(16), LeaseToken(0, 0))

    def completed(self, result: Any) -> Effect:
        """Return the record of the action's result, which lasts until the end of the run."""
        outcome = effect_outcomes.completed_record(self._effect, result)
        if outcome.error:
            raise self._past.refuse(
                f"the live {self._effect} returned what no record can hold ({outcome.error})"
            )
        return self._keep(outcome)

    def failed(self, error: Exception) -> Effect:
        """The same for an error that the caller has declared as a failure."""
        text = effect_outcomes.error_text(error)
        return self._keep(replace(self._effect, state=FAILED, error=text))

    def interrupted(self, error: BaseException) -> None:
        """Fail the run: the function's fallback would pass for the answer to the new request."""
        problem = f"the live {self._effect} raised {effect_outcomes.error_text(error)}"
        self._past.refuse(problem).__cause__ = error

    def _keep(self, outcome: Effect) -> Effect:
        self._past.live_outcomes[outcome.idempotency_key] = deepcopy(outcome)
        return outcome


def _interruption(recorded: Effect) -> Exception:
    """Return an EffectUnknownError that the handler of the action's own exception catches too.

    The record has only the name and the message of that exception, which is why the run is marked.
    """
    name, _, message = recorded.error.partition(": ")
    # `asyncio.timeout` cancels the action, and gives its caller a TimeoutError.
    original = TimeoutError if name == "CancelledError" else _exception_class(name)
    if original is not None:
        with suppress(TypeError):  # Not every class can be combined with another, or made bare.
            members = {"__str__": lambda _: message, "effect": recorded}
            kind: type[Exception] = type(original.__name__, (original, EffectUnknownError), members)
            return kind.__new__(kind, message)
    return effect_outcomes.outcome_unknown(recorded)


def _exception_class(name: str) -> type[Exception] | None:
    """Return the built-in exception with a name, or else the only one that is loaded."""
    built_in = getattr(builtins, name, None)
    if isinstance(built_in, type) and issubclass(built_in, Exception):
        return built_in
    found = {kind for kind in _subclasses(Exception) if kind.__name__ == name}
    return found.pop() if len(found) == 1 else None


def _subclasses(base: type[Exception]) -> Iterator[type[Exception]]:
    for kind in type.__subclasses__(base):
        if not issubclass(kind, EffectUnknownError):  # Those include the combined classes.
            yield kind
            yield from _subclasses(kind)
