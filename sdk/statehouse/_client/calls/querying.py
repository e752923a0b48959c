"""Builds the selection of `query` and `count`, and the cursors of its pages."""

import base64
import sys
from collections.abc import Mapping
from datetime import timedelta
from decimal import Decimal
from typing import Any, Final, NamedTuple

import msgspec
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.search.filters import Operands, conditions_of
from statehouse._client.calls import reads, selection
from statehouse._client.calls.scope import Scope
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared.selection.typed_text import is_time
from statehouse._values import codec
from statehouse.errors import InvalidRequestError
from statehouse.models.history import ReadOptions
from statehouse.models.search import FoundRecord
from statehouse.models.state import At

_COUNTED_BYTES_MAX: Final = 64 * 1024
"""A count reads the longer values that it has to test one at a time."""


class Query(NamedTuple):
    """The records that are wanted. See `AsyncStatehouse.query`."""

    scope: Scope
    options: ReadOptions
    agent_prefix: str
    key: str | None
    key_prefix: str
    where: Mapping[str, Any] | None
    at: At | None


class Order(NamedTuple):
    """The field to order by, or None for the order of agents and keys."""

    field: str | None
    descending: bool


class _Cursor(msgspec.Struct, array_like=True):
    """A place in the results of a query, at the commit that its first page has read."""

    served_at: int
    order: Order
    agent_id: str
    key: str
    value: str

    def text(self) -> str:
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")


async def page(
    session: Session, query: Query, order: Order, limit: int | None, cursor: str | None, hint: Any
) -> list[FoundRecord]:
    """Return a page of records, with values of the type `hint`."""
    fields: dict[str, Any] = {"by_field": _field_order(order)}
    if cursor is not None:
        start = _parse_cursor(cursor, order)
        query = query._replace(at=start.served_at)
        fields["after"] = state.Position(agent_id=start.agent_id, key=start.key, value=start.value)
    limit = sys.maxsize if limit is None else requests.checked_number(limit, "limit")
    rows = await selection.rows(session, _request(query, **fields), _filter(query), 0, limit)
    return [_found(row, order, hint) for row in rows]


async def count(session: Session, query: Query) -> int:
    """Return the number of records."""
    request = _request(query)
    request.preview_bytes = _COUNTED_BYTES_MAX
    return await selection.count(session, request, _filter(query))


def _request(query: Query, **fields: Any) -> state.ScanRequest:
    if query.key is not None and query.key_prefix:
        raise InvalidRequestError("pass key or key_prefix, not both")
    if isinstance(query.at, str):
        raise InvalidRequestError(
            f"at is the label {query.at!r:.60}, which belongs to one agent; pass a commit or a time"
        )
    if query.key is None:
        prefix = requests.checked_name(query.key_prefix, "key_prefix", empty=True)
    else:
        prefix = requests.checked_name(query.key, "key")
    scan = query.scope.request(state.ScanRequest, query.options, prefix=prefix, at=query.at)
    is_whole_key = query.key is not None
    return selection.selecting(
        scan, query.agent_prefix, is_agent_prefix=True, is_whole_key=is_whole_key, **fields
    )


def _filter(query: Query) -> selection.Filter:
    conditions = conditions_of(query.where, Operands(_stored_form, _is_typed))
    # A store's filter takes `{}` for no condition, as LangGraph does. Here it is a value.
    conditions += [
        (field, "$eq", {}) for field, value in (query.where or {}).items() if value == {}
    ]
    return selection.Filter(conditions)


def _stored_form(field: str, operand: Any) -> Any:
    fields: Any = codec.as_stored({field: operand})  # An error then names the field.
    return fields[field]


def _is_typed(operand: Any, stored: Any) -> bool:
    """A string such as "007" means only itself. But JSON has no other way to give a time."""
    is_quantity = isinstance(operand, int | float | Decimal | timedelta)
    return (is_quantity and not isinstance(operand, bool)) or is_time(stored)


def _field_order(order: Order) -> state.FieldOrder | None:
    if not isinstance(order.descending, bool):
        raise InvalidRequestError(f"descending is {order.descending!r:.60}; pass True or False")
    if order.field is not None:
        field = requests.checked_name(order.field, "order_by")
        if field.startswith("-"):
            raise InvalidRequestError(f"order_by is {field!r:.60}; drop the -, and pass descending")
        return state.FieldOrder(field=field, descending=order.descending)
    if order.descending:
        raise InvalidRequestError("descending needs order_by")
    return None


def _found(row: selection.Row, order: Order, hint: Any) -> FoundRecord:
    (record,) = reads.typed_records([row.record], hint, row.agent_id)
    position = selection.position_of(row)
    cursor = _Cursor(record.served_at, order, row.agent_id, record.key, position.value)
    return FoundRecord(row.agent_id, record, cursor.text())


def _parse_cursor(text: str, order: Order) -> _Cursor:
    padded = requests.checked_text(text, "cursor") + "=="
    try:
        cursor = msgspec.msgpack.decode(base64.urlsafe_b64decode(padded), type=_Cursor)
    except (ValueError, msgspec.MsgspecError):
        raise InvalidRequestError(
            f"cursor is {text!r:.60}; pass the cursor of a record that a query returned"
        ) from None
    if cursor.order != order:
        raise InvalidRequestError("this cursor is from a query with another order; start again")
    return cursor
