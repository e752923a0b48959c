"""Shows the start or the outcome of an effect as one short line, instead of its stored record."""

from dataclasses import replace

from statehouse._values.formatting import format_value_summary, one_line
from statehouse.models.effects import DONE, FAILED, STATE_METADATA, Effect
from statehouse.models.events import (
    Operation,
    ReplayEvent,
    format_header,
    format_metadata,
    format_operation_value,
)


def effect_line(event: ReplayEvent) -> str | None:
    """Return the line of an effect's own commit, given without its lease, or else None."""
    if STATE_METADATA not in event.metadata.extra or len(event.operations) != 1:
        return None
    (operation,) = event.operations
    if not Effect.is_record_key(operation.key):
        return None
    effect = Effect.from_record_key(operation.key)
    name = f"{effect.name} {effect.key}" if effect.key else effect.name
    # The default reason and the tool call only repeat the effect's names.
    reason = "" if event.metadata.reason == str(effect) else event.metadata.reason
    metadata = replace(event.metadata, reason=reason, tool_call_id="")
    fields = [*format_header(event, operation), "EFFECT", one_line(name)]
    fields += _state_fields(event.metadata.extra[STATE_METADATA], operation)
    return "  ".join([*fields, *format_metadata(metadata, event.login)])


def _state_fields(state: str, operation: Operation) -> list[str]:
    """Return what happened, followed by the arguments, the result or the error."""
    if operation.deleted:  # The start was withdrawn.
        return [one_line(state)]
    record = operation.value
    if not isinstance(record, dict):  # It is erased, trimmed or too long to have been fetched.
        return [one_line(state), format_operation_value(replace(operation, before=None))]
    if error := record.get("error"):
        outcome = {DONE: "done, result not stored", FAILED: "failed"}.get(state, "outcome unknown")
        return [outcome, format_value_summary(error)]
    detail = record.get("result" if state == DONE else "arguments")
    return [one_line(state)] + ([] if detail is None else [format_value_summary(detail)])
