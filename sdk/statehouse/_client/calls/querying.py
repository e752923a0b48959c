"""Builds the selection of `query` and `count`, and the cursors of its pages."""

import base64
import sys
from collections.abc import Mapping, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cache, partial
from typing import Any, Final, NamedTuple

import msgspec
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.search.filters import Operands, conditions_of
from statehouse._client.calls import history, reads, selection
from statehouse._client.calls.scope import Scope
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared.selection import ordering
from statehouse._shared.selection.typed_text import has_time_of_day
from statehouse._values import codec
from statehouse._values.declared_fields import is_text_field
from statehouse._values.times import TimeAgo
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
    hint: Any = None
    """The type of the values."""


class Order(NamedTuple):
    """The fields to order by, as the caller gave them. None is the order of agents and keys."""

    fields: str | Sequence[str] | None
    descending: bool | Sequence[bool]


class Page(NamedTuple):
    """The records that a query found, and the commit that it has read."""

    rows: list[FoundRecord]
    served_at: int


class Total(NamedTuple):
    """The result of a count, and the commit that it has read."""

    number: int
    served_at: int


class _Cursor(msgspec.Struct, array_like=True):
    """A place in the results of a query, at the commit that its first page has read."""

    served_at: int
    time: str
    """The `at` of the first page, if it was a time or an age."""
    order: ordering.Order
    agent_id: str
    key: str
    value: str

    def text(self) -> str:
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")


async def page(
    session: Session, query: Query, order_by: Order, limit: int | None, cursor: str | None
) -> Page:
    """Return a page of records."""
    order = sort_fields(order_by, query.hint)
    request = _request(query, **_order_fields(order))
    time = _time_text(query.at)
    if cursor is not None:
        start = _parse_cursor(cursor, order)
        await _check_point(session, query, start)
        after = state.Position(agent_id=start.agent_id, key=start.key, value=start.value)
        request = _request(query._replace(at=start.served_at), after=after, **_order_fields(order))
        time = start.time
    limit = sys.maxsize if limit is None else requests.checked_number(limit, "limit")
    rows = await selection.rows(session, request, filter_of(query.where, query.hint), 0, limit)
    found = [_found(row, time, order, query.hint) for row in rows]
    return Page(found, selection.served_at(request))


async def count(session: Session, query: Query) -> Total:
    """Count the records."""
    request = _request(query)
    request.preview_bytes = _COUNTED_BYTES_MAX
    number = await selection.count(session, request, filter_of(query.where, query.hint))
    return Total(number, selection.served_at(request))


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


def filter_of(where: Mapping[str, Any] | None, hint: Any = None) -> selection.Filter:
    """Return what the `where` of a query or a search selects among values of the type `hint`."""
    is_text = cache(partial(is_text_field, hint))
    conditions = conditions_of(where, Operands(_stored_form, _is_typed, is_text))
    # A store's filter takes `{}` for no condition, as LangGraph does. Here it is a value.
    conditions += [(field, "$eq", {}) for field, value in (where or {}).items() if value == {}]
    return selection.Filter(conditions)


def _stored_form(field: str, operand: Any) -> Any:
    fields: Any = codec.as_stored({field: operand})  # An error then names the field.
    return fields[field]


def _is_typed(operand: Any, stored: Any) -> bool:
    """A string such as "007" means only itself. But JSON has no other way to give a time."""
    is_quantity = isinstance(operand, int | float | Decimal | date | timedelta)
    return (is_quantity and not isinstance(operand, bool)) or has_time_of_day(stored)


def sort_fields(order: Order, hint: Any = None) -> ordering.Order:
    """Check the order that a caller gave, for values of the type `hint`."""
    names = _field_names(order.fields)
    directions = _directions(order.descending, len(names))
    return tuple(
        ordering.SortField(name, descending, is_text_field(hint, name))
        for name, descending in zip(names, directions, strict=True)
    )


def _field_names(order_by: Any) -> list[str]:
    if order_by is None:
        return []
    names = list(order_by) if isinstance(order_by, list | tuple) else [order_by]
    if len(names) > ordering.FIELDS_MAX:
        raise InvalidRequestError(
            f"order_by has {len(names)} fields; pass at most {ordering.FIELDS_MAX}"
        )
    for name in names:
        if requests.checked_name(name, "order_by").startswith("-"):
            raise InvalidRequestError(f"order_by is {name!r:.60}; drop the -, and pass descending")
    return names


def _directions(descending: Any, field_count: int) -> Sequence[bool]:
    if descending is True and not field_count:
        raise InvalidRequestError("descending needs order_by")
    directions = descending if isinstance(descending, list | tuple) else [descending] * field_count
    is_boolean = isinstance(descending, bool | list | tuple) and all(
        isinstance(each, bool) for each in directions
    )
    if not is_boolean or len(directions) != field_count:
        raise InvalidRequestError(
            f"descending is {descending!r:.60}; pass True or False, or a list with one of them for"
            " each field of order_by"
        )
    return directions


def _order_fields(order: ordering.Order) -> dict[str, Any]:
    """Return an order as the fields of a `Selection`."""
    fields = [
        state.FieldOrder(field=name, descending=descending, is_text=is_text)
        for name, descending, is_text in order
    ]
    return {"by_field": fields[0], "then_by": fields[1:]} if fields else {}


def _found(row: selection.Row, time: str, order: ordering.Order, hint: Any) -> FoundRecord:
    (record,) = reads.typed_records([row.record], hint, row.agent_id)
    value = ordering.encode_position(row.sort_values)
    cursor = _Cursor(record.served_at, time, order, row.agent_id, record.key, value)
    return FoundRecord(row.agent_id, record, cursor.text())


def _time_text(at: At | None) -> str:
    if isinstance(at, TimeAgo):  # A repeated "1h ago" counts from the first page.
        return at.text
    return at.isoformat() if isinstance(at, datetime) else ""


async def _check_point(session: Session, query: Query, cursor: _Cursor) -> None:
    """Refuse an `at` that names another snapshot than the cursor's."""
    scope, at = query.scope, query.at
    if at is None:
        return
    if isinstance(at, datetime):
        if _time_text(at) == cursor.time:
            return  # The first page has resolved it.
        request = requests.resolve(scope.namespace, None, scope.at(at), stale=scope.stale)
        at = (await history.resolve(session, request)).commit_ts
    if at != cursor.served_at:
        raise InvalidRequestError(
            f"this cursor continues a query at commit {cursor.served_at}, but at is commit {at};"
            " leave out at, or start again without the cursor"
        )


def _parse_cursor(text: str, order: ordering.Order) -> _Cursor:
    padded = requests.checked_text(text, "cursor") + "=="
    try:
        cursor = msgspec.msgpack.decode(base64.urlsafe_b64decode(padded), type=_Cursor)
    except (ValueError, msgspec.MsgspecError):
        raise InvalidRequestError(
            f"cursor is {text!r:.60}; pass the cursor of a record that a query returned"
        ) from None
    if cursor.order != order:
        raise InvalidRequestError(
            "this cursor is from a query with another order; repeat its order_by, descending and"
            " type, or start again"
        )
    return cursor
