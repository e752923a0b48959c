"""Prepares stored records for display, without the credentials in the metadata of threads."""

from collections.abc import Iterable
from dataclasses import fields, is_dataclass, replace
from typing import Any, Final, TypeVar, cast

from statehouse._values.names import may_have_metadata
from statehouse.conversations._decoding.decoders import installed
from statehouse.conversations._decoding.tagging import FRAMEWORK, LABELS
from statehouse.conversations.credentials import REDACTED, is_credential, with_redacted_field
from statehouse.conversations.model import Conversation, Step
from statehouse.errors import MergeConflict
from statehouse.models.attributes import FoundAgent
from statehouse.models.events import AttributesChange, Operation, ReplayEvent
from statehouse.models.history import KeyBlame, KeyVersion
from statehouse.models.merge import MergedKey
from statehouse.models.state import StateResult

T = TypeVar("T")

_FIELDS_WITH_RECORDS: Final[dict[type, tuple[str, ...]]] = {
    ReplayEvent: ("operations",),
    Operation: ("value", "before", "system_change"),
    StateResult: ("value",),
    KeyVersion: ("value",),
    KeyBlame: ("last",),
}
_RECORDS: Final = (Operation, StateResult, KeyVersion, MergedKey)


def for_display(result: T) -> T:
    """Return a result of the client without the credentials in its records and attributes.

    The records and attributes may be anywhere in dataclasses, dicts, lists and tuples. Never write
    the result back: that would replace the stored credentials with `REDACTED`.
    """
    return cast("T", _redacted(result))


def redacted_value(key: str, value: Any) -> Any:
    """Return the value of a key without the credentials in any thread metadata that it holds."""
    if key.startswith(LABELS):
        return with_redacted_field(value, "metadata")
    if not may_have_metadata(key, value):
        return value
    for decoder in installed():
        value = decoder.redacted(key, value)
    return value


def _redacted(item: Any) -> Any:
    """Return a redacted copy of an object, or the object itself if it has nothing to redact.

    The functions below compare by identity, so that they copy only what contains a change.
    """
    if item is None or isinstance(item, (str, int)):
        return item
    # A replay or a blame has thousands of these, and only a few of their fields can hold a record.
    if type(item) in _FIELDS_WITH_RECORDS:
        return _redacted_fields(item, _FIELDS_WITH_RECORDS[type(item)])
    if isinstance(item, Conversation | Step):
        return item  # Their decoders have already redacted them.
    if isinstance(item, list | tuple):
        return _redacted_sequence(item)
    if isinstance(item, dict):
        return _redacted_dict(item)
    # Only a thread's attributes are copied from metadata. Other agents' are shown as they are.
    if isinstance(item, AttributesChange) and FRAMEWORK in dict(item.attributes):
        return _redacted_attributes_change(item)
    if isinstance(item, FoundAgent) and FRAMEWORK in item.attributes:
        hidden = {name: [REDACTED] for name in item.attributes if is_credential(name)}
        return replace(item, attributes=item.attributes | hidden)
    is_dataclass_instance = is_dataclass(item) and not isinstance(item, type)
    if is_dataclass_instance:
        # `replace` cannot set the other fields.
        return _redacted_fields(item, [field.name for field in fields(item) if field.init])
    return item


def _redacted_sequence(sequence: list[Any] | tuple[Any, ...]) -> Any:
    items = [_redacted(item) for item in sequence]
    is_unchanged = all(new is old for new, old in zip(items, sequence, strict=True))
    if is_unchanged:
        return sequence
    if hasattr(sequence, "_make"):  # A named tuple, whose constructor takes no list.
        return sequence._make(items)
    return type(sequence)(items)


def _redacted_dict(mapping: dict[Any, Any]) -> dict[Any, Any]:
    shown = {key: _redacted(value) for key, value in mapping.items()}
    is_unchanged = all(shown[key] is value for key, value in mapping.items())
    if is_unchanged:
        return mapping
    return shown


def _redacted_attributes_change(change: AttributesChange) -> AttributesChange:
    pairs = []
    for name, value in change.attributes:
        if is_credential(name):
            pairs.append((name, REDACTED))
        else:
            pairs.append((name, value))
    return replace(change, attributes=tuple(pairs))


def _redacted_fields(instance: Any, names: Iterable[str]) -> Any:
    stored_value_fields = _stored_value_fields(instance)
    changes = {}
    for name in names:
        value = getattr(instance, name)
        if name in stored_value_fields:
            shown = redacted_value(instance.key, value)
        else:
            shown = _redacted(value)
        if shown is not value:
            changes[name] = shown
    if not changes:
        return instance
    return replace(instance, **changes)


def _stored_value_fields(instance: Any) -> tuple[str, ...]:
    """Return the names of the fields that hold a stored value of the key `instance.key`."""
    if isinstance(instance, _RECORDS):
        return ("value",)
    if isinstance(instance, MergeConflict):
        return ("base", "source", "target")
    return ()
