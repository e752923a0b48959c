"""The checks of a selection that do not depend on the state. Each raises RequestError."""

from typing import Final

from statehouse._shared.selection import conditions, ordering, words
from statehouse_proto.v2.state_pb2 import ScanRequest, Selection

from statehouse_server.core import limits, validation
from statehouse_server.core.errors import invalid_argument
from statehouse_server.rpc.services.selections import nearest, orders

_POSITION_BYTES_MAX: Final = 4 * limits.NAME_BYTES_MAX


def check_selection(request: ScanRequest) -> None:
    selection, order = request.selection, request.selection.WhichOneof("order")
    agent_id = request.agent_id or ("any" if selection.is_agent_prefix else "")
    validation.check_scope(request.namespace, agent_id, request.prefix)
    if selection.is_whole_key:
        validation.check_name(request.prefix, "key")
    if selection.offset + selection.limit > limits.SELECTED_RECORDS_MAX:
        raise invalid_argument(
            f"offset and limit may add up to {limits.SELECTED_RECORDS_MAX}; continue with after"
        )
    if order == "nearest":
        nearest.check_ranking(selection.nearest)
    if order == "delimiter":
        validation.check_name(selection.delimiter, "delimiter")
        if selection.conditions or selection.is_whole_key:
            raise invalid_argument("paths take neither conditions nor a whole key")
    if order in ("nearest", "keywords") and (selection.offset or selection.HasField("after")):
        raise invalid_argument("a ranking takes neither offset nor after")
    if len(selection.keywords.encode()) > words.QUERY_BYTES_MAX:
        raise invalid_argument(f"keywords may have at most {words.QUERY_BYTES_MAX} bytes")
    _check_order(ordering.order_of(selection))
    try:
        conditions.decode_in_node(selection.conditions)
        if selection.HasField("after"):
            _check_position(selection, order)
    except ValueError as error:
        raise invalid_argument(str(error)) from None


def _check_order(order: ordering.Order) -> None:
    if len(order) > ordering.FIELDS_MAX:
        raise invalid_argument(f"an order may have at most {ordering.FIELDS_MAX} fields")
    if any(len(field.name.encode()) > limits.NAME_BYTES_MAX for field in order):
        raise invalid_argument(f"a field to order by may have {limits.NAME_BYTES_MAX} bytes")


def _check_position(selection: Selection, order: str | None) -> None:
    after = selection.after
    if len((after.agent_id + after.key).encode()) > _POSITION_BYTES_MAX:
        raise ValueError("after has names that are too long")
    if order == "by_field":
        ordering.decode_position(ordering.order_of(selection), after.value)
    if order == "newest" and type(orders.position_value(after)) is not int:
        raise ValueError("after.value is no time in microseconds")
