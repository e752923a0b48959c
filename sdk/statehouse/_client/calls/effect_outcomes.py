"""Turns how an action ended into its record, and a record into a result or an error. No I/O."""

import logging
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from statehouse._values import codec, converter, effect_values, http_errors
from statehouse.errors import (
    EffectFailedError,
    EffectNotRecordedError,
    EffectResultError,
    EffectUnknownError,
    InvalidRequestError,
    LeaseHeldError,
    StatehouseError,
    TypeMismatchError,
)
from statehouse.models.effects import BEGUN, DONE, FAILED, LOST, Effect

_log = logging.getLogger("statehouse")

_ERROR_CHARACTERS_MAX: Final = 2000

# Another key is another idempotency key, so it is advised only if the action did not happen.
_ARGUMENTS_ADVICE: Final = {
    BEGUN: (
        "It may have happened: repeat the call with the recorded arguments, or find out, and"
        " record the outcome with `effects.list_unknown` and `effects.resolve`"
    ),
    DONE: "It has happened: repeat the call with the recorded arguments to get its result",
    FAILED: "It has failed, and did not happen: to try other arguments, pass another key=",
}


def check_arguments(recorded: Effect, effect: Effect, typed_arguments: Any) -> None:
    if recorded.state == LOST or effect_values.are_same_arguments(
        recorded.arguments, effect.arguments, typed_arguments
    ):
        return
    raise InvalidRequestError(
        f"{effect} was started with the arguments {recorded.arguments!r:.100}, not with "
        f"{effect.arguments!r:.100}; this call did not run it. {_ARGUMENTS_ADVICE[recorded.state]}"
    )


def completed_record(effect: Effect, result: Any) -> Effect:
    """Return the record of an effect that happened, even if its result cannot be stored."""
    done = replace(effect, state=DONE, result=result)
    try:
        record: Any = codec.as_stored(done.to_record())
    except InvalidRequestError as error:
        return replace(done, result=None, error=_storable(str(error)))
    return replace(done, result=record["result"])


def error_text(error: BaseException) -> str:
    """Return an exception's class and message, such as `CardDeclined: no funds`.

    The class has no field of its own, because older clients reject a record with an unknown field.
    """
    name, message = type(error).__name__, ""
    with suppress(Exception):  # A broken `__str__` must not lose the outcome.
        message = http_errors.safe_str(error)
    return _storable(f"{name}: {message}" if message else name)


def _storable(problem: str) -> str:
    return problem[:_ERROR_CHARACTERS_MAX].encode(errors="replace").decode()


def failed_error(effect: Effect) -> EffectFailedError:
    return EffectFailedError(f"{effect} failed: {effect.error}", effect)


def outcome_of(effect: Effect, result_type: Any, original: Any) -> Any:
    """Return the recorded result of an effect that has ended, or raise an EffectError."""
    if effect.state == FAILED:
        raise failed_error(effect)
    if effect.error:
        problem = f"its result was not stored; record one with `effects.resolve` ({effect.error})"
    else:
        try:
            return converter.from_json(effect.result, result_type, "its recorded result")
        except TypeMismatchError as mismatch:
            problem = str(mismatch)
    error = EffectResultError(f"{effect} happened and will not run again, but {problem}", effect)
    error.result = original
    raise error


def outcome_unknown(effect: Effect) -> EffectUnknownError:
    if effect.state == LOST:
        return EffectUnknownError(
            f"{effect} may have finished, but its record was erased or trimmed; it was not run "
            "again. Find out whether it happened, then record that with `effects.resolve`",
            effect,
        )
    event = f"raised {effect.error}" if effect.error else "began"
    return EffectUnknownError(
        f"{effect} {event} at commit {effect.commit_ts}, and its outcome is unknown. Find out "
        "whether it happened and record that with `effects.resolve`, or pass `on_unknown=`",
        effect,
    )


def ambiguous_answer_error(effect: Effect, answer: Any) -> EffectUnknownError:
    """Taken for "not found", the answer could pay twice. Taken for a result, it could never pay."""
    return EffectUnknownError(
        f"on_unknown returned {answer!r:.40}, which does not tell whether {effect} happened; it was"
        " not run, and nothing was recorded. Return None if it did not happen, as `found or None`"
        " does. If that is its result, record it with `effects.resolve`",
        effect,
    )


def still_running_error(effect: Effect, remaining_s: float) -> LeaseHeldError:
    return LeaseHeldError(
        f"{effect} was interrupted, and the lookup has not found it, but its request may still"
        f" arrive for {remaining_s:.1f} s. It was not run again; call `effect` again later"
    )


def taken_over_error(effect: Effect) -> EffectUnknownError:
    return EffectUnknownError(
        f"{effect} was taken over by another attempt and is now {effect.state} (commit "
        f"{effect.commit_ts}); this outcome was not recorded",
        effect,
    )


def not_recorded_error(
    intent: Effect, agent_id: str, result: Any, cause: StatehouseError
) -> EffectNotRecordedError:
    """Log that the action has run, and return the error that hands its result to the caller."""
    message = (
        f"the action of {intent} in agent {agent_id!r} returned, but recording its"
        " result failed, so it may have run twice, or may run again. Keep the `result` of"
        " the EffectNotRecordedError, and check the external service for a duplicate."
        f" The cause: {cause}"
    )
    # A caller that was cancelled never sees the error. The result may be confidential.
    _log.warning("%s", message)
    error = EffectNotRecordedError(message, intent)
    if isinstance(cause, EffectUnknownError) and cause.effect.commit_ts != intent.commit_ts:
        error.effect = cause.effect  # The record of the attempt that took over.
    error.result = result
    return error
