"""The records of the store's items. See `store_layout` for the format."""

import copy
import dataclasses
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from enum import Enum
from typing import Any, TypeVar

from langgraph.store.base import Item, get_text_at_path
from statehouse_platform.lazy import cached_property

from statehouse import StateResult
from statehouse._shared.selection.store_items import item_text
from statehouse._toolkit.batching import encoded
from statehouse._values import converter
from statehouse._values.embedding import COMPONENT_BYTES
from statehouse._values.layouts import check_layout
from statehouse.limits import TTL_US_MAX, TTL_US_MIN
from statehouse.memories.store_layout import (
    VECTOR_FIELDS,
    Namespace,
    attachment_of,
    details_in,
    has_names_in_record,
    is_item,
    item_address,
    item_names,
)
from statehouse.models import Attached, Embedding

AnyItem = TypeVar("AnyItem", bound=Item)


@dataclass(frozen=True)
class StoredItem:
    """One version of an item.

    Attributes:
        agent_id: Its agent.
        row: The `StateResult` of its key, which has the version and the commit_ts.
    """

    agent_id: str
    row: Any

    @cached_property
    def value(self) -> dict[str, Any]:
        """Its value. Anything but an object, which another writer may store, is put into one."""
        check_layout(self.row.key, self.row.attachment)
        return as_object(self.row.value)

    @cached_property
    def details(self) -> dict[str, Any]:
        """What the store recorded about it. Empty if it was written without the store."""
        return details_in(self.row.attachment)

    @cached_property
    def names(self) -> tuple[Namespace, str]:
        """Its namespace and key."""
        return item_names(self.agent_id, self.row.key, self.details)

    @property
    def is_edited(self) -> bool:
        """Whether it was changed without the model, as in the console or without `index=`."""
        return not self.row.attachment or bool(self.details.get("edited"))

    @cached_property
    def vector_fields(self) -> list[str]:
        """The field of each of its vectors. Empty if it has none, or if 0.4.0 embedded it."""
        fields: list[str] = self.details.get(VECTOR_FIELDS, [])
        embedding = self.row.embedding
        return fields if embedding and len(fields) == vector_count(embedding) else []

    @property
    def vector_paths(self) -> list[str]:
        """The `index=` that selects the texts of its present vectors."""
        # The texts of a path that has several are numbered, as in "notes[*].0".
        return list(dict.fromkeys(re.sub(r"\.\d+$", "", field) for field in self.vector_fields))

    @property
    def texts_of_vectors(self) -> list[str]:
        """The text of each of its `vector_fields`. Empty if its value lacks one of them."""
        texts = texts_by_field(self.value, self.vector_paths)
        has_all = texts.keys() >= set(self.vector_fields)
        return [texts[field] for field in self.vector_fields] if has_all else []

    @property
    def created_at(self) -> datetime:
        """When it was first put."""
        return self._time("created_at")

    @property
    def updated_at(self) -> datetime:
        """When it was last put. A backfill does not count."""
        return self._time("updated_at")

    def attachment_with(self, embedding: Embedding | None, fields: list[str]) -> bytes:
        """Return its attachment with new vectors, for a version that must keep its times."""
        times = {"created_at": self.created_at, "updated_at": self.updated_at}
        details = self.details | {name: time.isoformat() for name, time in times.items()}
        return attachment_of(details | {VECTOR_FIELDS: fields}, embedding)

    def as_item(self, kind: type[AnyItem], **fields: Any) -> AnyItem:
        """Convert to LangGraph's `Item` or `SearchItem`."""
        namespace, key = self.names
        times = {"created_at": self.created_at, "updated_at": self.updated_at}
        item: AnyItem = kind(namespace=namespace, key=key, value=self.value, **times, **fields)
        return item

    def _time(self, field: str) -> datetime:
        text = self.details.get(field)
        return datetime.fromisoformat(text) if text else self.row.committed_at


def as_object(value: Any) -> dict[str, Any]:
    """Return the value of an item, given the value of its key."""
    if isinstance(value, bytes):
        try:
            value = json.loads(value)
        except (ValueError, RecursionError):
            value = value.decode(errors="replace")
    return value if isinstance(value, dict) else {"value": value}


def texts_by_field(value: Mapping[str, Any], paths: Iterable[str]) -> dict[str, str]:
    """Return the texts at these paths, by the field name that LangGraph's SQL stores use."""
    named = {}
    for path in paths:
        texts = get_text_at_path(value, path)
        for position, text in enumerate(texts):
            if text.strip():
                named[f"{path}.{position}" if len(texts) > 1 else path] = text
    return named


def vector_count(embedding: Embedding) -> int:
    """Return how many vectors an embedding has."""
    return len(embedding.data) // (embedding.dims * COMPONENT_BYTES)


def searchable_text(row: StateResult) -> str | None:
    """Return the text of an item for a keyword search, or None for any other record."""
    if not is_item(row.key):
        return None
    return item_text(row.key, StoredItem("", row).value)


def copy_result(result: Any) -> Any:
    """Copy the result of a coalesced read, so that its caller may modify it."""
    if isinstance(result, list):
        return [copy_result(element) for element in result]
    if isinstance(result, Item):
        result = copy.copy(result)
        result.value = json.loads(json.dumps(result.value))
    return result


def stored_form(
    namespace: Namespace,
    key: str,
    value: dict[str, Any],
    details: dict[str, Any],
    embedding: Embedding | None = None,
) -> Attached:
    """Return what to write at an item's address."""
    if has_names_in_record(*item_address(namespace, key)):
        details = details | {"namespace": list(namespace), "key": key}
    return Attached(encoded(value)[0], attachment_of(details, embedding))


def server_ttl(ttl_minutes: float | None) -> timedelta | None:
    """Convert LangGraph's TTL to the nearest one that the server accepts."""
    if ttl_minutes is None:
        return None
    return timedelta(microseconds=min(max(ttl_minutes * 60e6, TTL_US_MIN), TTL_US_MAX))


def to_json(value: Any) -> Any:
    """Convert to plain JSON, accepting whatever the SQLite or the PostgreSQL store accepts.

    Raises:
        TypeError: A part of the value has no JSON form.
    """
    # As in the SQLite store, NaN and infinity become null.
    return json.loads(json.dumps(value, default=_typed_to_json), parse_constant=lambda _: None)


def _typed_to_json(value: Any) -> Any:
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Enum):
        return value.value  # The converter refuses an enum whose values differ in type.
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        # An item is read as plain JSON, so its annotations do not matter.
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    try:
        if not isinstance(value, bytes | bytearray | memoryview):
            return converter.to_json(value)
    except converter.ConversionError as error:
        raise TypeError(str(error)) from error
    raise TypeError("bytes are not JSON serializable; encode them as text")
