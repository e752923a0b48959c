"""Prepares stored records for display, without the credentials in the metadata of threads."""

from dataclasses import fields, is_dataclass, replace
from typing import Any, TypeVar, cast

from statehouse.conversations.credentials import REDACTED, is_credential, with_redacted_field
from statehouse.conversations.decoders import installed
from statehouse.conversations.model import Conversation, Step
from statehouse.conversations.tagging import FRAMEWORK, LABELS
from statehouse.errors import MergeConflict
from statehouse.models.attributes import FoundAgent
from statehouse.models.events import AttributesChange, Operation
from statehouse.models.history import KeyVersion
from statehouse.models.merge import MergedKey
from statehouse.models.state import StateResult

T = TypeVar("T")


def for_display(result: T) -> T:
    """Return a result of the client with the records and attributes in it redacted.

    They may be anywhere in dataclasses, dicts, lists and tuples. Never write the result back.
    """
    return cast("T", _redacted(result))


def _redacted(item: Any) -> Any:
    """Return the same object if there is nothing to redact in it."""
    changes: dict[str, Any] = {}
    match item:
        case None | str() | int() | Conversation() | Step():  # Decoders have redacted these.
            return item
        case list() | tuple():
            items = [_redacted(inner) for inner in item]
            if all(new is old for new, old in zip(items, item, strict=True)):
                return item
            return getattr(item, "_make", type(item))(items)
        case dict():
            values = list(item.values())
            shown = _redacted(values)
            return item if shown is values else dict(zip(item, shown, strict=True))
        case AttributesChange(attributes=pairs) if FRAMEWORK in dict(pairs):
            pairs = tuple((name, REDACTED if is_credential(name) else text) for name, text in pairs)
            return replace(item, attributes=pairs)
        case FoundAgent(attributes=attributes) if FRAMEWORK in attributes:
            hidden = {name: [REDACTED] for name in attributes if is_credential(name)}
            return replace(item, attributes=attributes | hidden)
        case Operation() | StateResult() | KeyVersion() | MergedKey():
            changes["value"] = redacted_value(item.key, item.value)
        case MergeConflict():
            for side in ("base", "source", "target"):
                changes[side] = redacted_value(item.key, getattr(item, side))
    if not is_dataclass(item) or isinstance(item, type):
        return item
    for field in fields(item):
        if field.init and field.name not in changes:
            changes[field.name] = _redacted(getattr(item, field.name))
    changes = {name: new for name, new in changes.items() if new is not getattr(item, name)}
    return replace(item, **changes) if changes else item


def redacted_value(key: str, value: Any) -> Any:
    """Return the value of a key for display."""
    if key.startswith(LABELS):
        return with_redacted_field(value, "metadata")
    # Importing the decoders would slow down every `statehousectl get`.
    if "metadata" not in f"{key} {value!r}":
        return value
    for decoder in installed():
        value = decoder.redacted(key, value)
    return value
