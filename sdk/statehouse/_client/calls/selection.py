"""Lets the node choose among the records of one agent, or of all agents with a prefix.

The node tests conditions, sorts, and sends only a page. Two things are left to the client: the
records that the node does not test, such as large values, and the conditions that it does not take.
So `rows` tests those itself, and continues at the same commit until its page is full.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session.session import Session
from statehouse._client.transport.node_version import too_old_to
from statehouse._client.wire import decode, requests
from statehouse._shared.selection import conditions, ordering
from statehouse._shared.selection.conditions import Condition
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.state import Preview, StateResult

Name = tuple[str, str]
"""An agent id and a key."""

RECORDS_MAX: Final = 64 * 1024
"""The largest limit of one call, and its largest offset."""
_UNTESTED_RECORDS_MIN: Final = 64
"""The first limit if the client must test every record."""
_GROWTH_FACTOR: Final = 4
"""Each further reply is so much longer, because the client's test has rejected some records."""
_UNCHANGED_OPERATORS: Final = {"$eq", "$in", conditions.EXISTS}
"""Those that every node with selections judges as this client does."""


class Row(NamedTuple):
    """A selected record. `sort_values` are those of the fields to order by."""

    agent_id: str
    record: StateResult
    sort_values: Sequence[Any] = ()


def _plain_fields(record: StateResult) -> Mapping[str, Any]:
    return conditions.as_fields(record.value)


class Filter(NamedTuple):
    """Which records are wanted.

    Attributes:
        conditions: What their fields must meet.
        fields_of: Returns the fields of a record that the client tests.
        accepts: A further test of an agent id and a record, which the node cannot make.
        keeps_previews: Whether a preview is returned untested, instead of being read whole.
    """

    conditions: Sequence[Condition] = ()
    fields_of: Callable[[StateResult], Mapping[str, Any]] = _plain_fields
    accepts: Callable[[str, StateResult], bool] | None = None
    keeps_previews: bool = False


def selecting(request: state.ScanRequest, agent_id: str, **fields: Any) -> state.ScanRequest:
    """Give a scan its agent, or prefix of agents, and a `Selection` with these fields."""
    request.selection.CopyFrom(state.Selection(compares_by_kind=True, **fields))
    is_prefix = request.selection.is_agent_prefix
    request.agent_id = requests.checked_name(
        agent_id, "agent_prefix" if is_prefix else "agent_id", empty=is_prefix
    )
    request.page.limit = 0  # A node that ignores the selection then sends nothing.
    return request


async def select(session: Session, request: state.ScanRequest) -> state.ScanResponse:
    """Return the node's messages as one.

    Raises:
        ProtocolError: The node's release has no selections, or compares values in another way.
    """
    responses: list[state.ScanResponse] = await session.collect(request)
    response, *others = responses
    for other in others:
        response.MergeFrom(other)
    if not response.HasField("selected"):
        raise too_old_to("serve a search, a query or a dump")
    if not response.selected.compares_by_kind and _compares_values(request.selection):
        raise too_old_to("compare or order values as this client does")
    return response


def _compares_values(selection: state.Selection) -> bool:
    names = {name for _, name, _ in conditions.decode_in_node(selection.conditions)}
    return selection.HasField("by_field") or not names <= _UNCHANGED_OPERATORS


def continue_at(request: state.ScanRequest, served_at: int) -> None:
    """Make a request read the commit of its first reply, which another node may not have yet."""
    request.at.commit_ts = served_at
    request.consistency = common.CONSISTENCY_LINEARIZABLE


def served_at(request: state.ScanRequest) -> int:
    """Return the commit that `rows` or `count` has read for this request."""
    return request.at.commit_ts


def name_of(request: state.ScanRequest, record: state.Record) -> Name:
    return record.agent_id or request.agent_id, record.key


async def read_records(
    session: Session, request: state.ScanRequest, names: Sequence[Name], at: int
) -> list[state.Record]:
    """Read whole records that a selection has named. One that was since erased does not exist."""
    records = []
    for start in range(0, len(names), GET_MANY_KEYS_MAX):
        read = requests.build(state.ReadManyRequest, at=at)
        if request.HasField("verified"):
            read.verified.CopyFrom(request.verified)
        for agent_id, key in names[start : start + GET_MANY_KEYS_MAX]:
            read.queries.add(namespace=request.namespace, agent_id=agent_id, key=key)
        responses = await session.collect(read)
        records += [result.record for response in responses for result in response.results]
    return records


async def rows(
    session: Session, request: state.ScanRequest, filter: Filter, offset: int, limit: int
) -> list[Row]:
    """Return a page of the wanted records, in the order of a request from `selecting`."""
    pages = _Pages(session, request, filter)
    found: list[Row] = []
    while True:
        skipped, matches = await pages.read(offset, limit - len(found))
        offset -= skipped
        found += matches[offset:]
        offset = max(offset - len(matches), 0)
        if len(found) >= limit or not pages.has_more:
            return found[:limit]


async def count(session: Session, request: state.ScanRequest, filter: Filter) -> int:
    """Return how many records of a request from `selecting` are wanted."""
    pages = _Pages(session, request, filter)
    if pages.is_tested_in_node:
        request.selection.count = True
        response = await select(session, request)
        continue_at(request, response.served_at)
        return response.selected.count + len(await pages.matches_in(response))
    total = 0
    while pages.has_more:
        _, matches = await pages.read(0, GET_MANY_KEYS_MAX)
        total += len(matches)
    return total


class _Pages:
    """The consecutive replies to one selection, all at the commit of the first."""

    def __init__(self, session: Session, request: state.ScanRequest, filter: Filter) -> None:
        texts = conditions.encode_for_node(filter.conditions)
        request.selection.conditions.extend(texts)
        self.is_tested_in_node = len(texts) == len(filter.conditions) and filter.accepts is None
        self.has_more = True
        self._session = session
        self._request = request
        self._filter = filter
        self._is_match = conditions.compile_conditions(filter.conditions)
        self._order = ordering.order_of(request.selection)
        self._limit_min = 0 if self.is_tested_in_node else _UNTESTED_RECORDS_MIN

    async def read(self, offset: int, limit: int) -> tuple[int, list[Row]]:
        """Return how much of an offset the node has applied, and the matches that follow."""
        selection = self._request.selection
        selection.offset = min(offset, RECORDS_MAX) if self.is_tested_in_node else 0
        wanted = offset - selection.offset + limit
        selection.limit = min(max(wanted, self._limit_min), RECORDS_MAX)
        self._limit_min = _GROWTH_FACTOR * selection.limit
        response = await select(self._session, self._request)
        matches = await self.matches_in(response)
        if self._order:
            matches = self._in_field_order(matches, response.selected)
        self.has_more = response.selected.HasField("next")
        selection.after.CopyFrom(response.selected.next)
        continue_at(self._request, response.served_at)
        return response.selected.skipped, matches

    async def matches_in(self, response: state.ScanResponse) -> list[Row]:
        """Decode the records of a reply, except those that the client's test rejects."""
        matches = []
        for record in response.records:
            agent_id = record.agent_id or self._request.agent_id
            row = Row(agent_id, decode.result_of(record, response.served_at))
            is_match = self.is_tested_in_node and not record.is_untested
            if is_match and not self._order:
                matches.append(row)
            elif examined := await self._examined(row, is_match):
                matches.append(examined)
        return matches

    async def _examined(self, row: Row, is_match: bool) -> Row | None:
        """Return a row with its sort values, or None if it is not wanted."""
        record, accepts = row.record, self._filter.accepts
        if isinstance(record.value, Preview):
            if self._filter.keeps_previews:
                return row
            name, at = (row.agent_id, record.key), record.served_at
            (whole,) = await read_records(self._session, self._request, [name], at)
            record = decode.result_of(whole, at, record.key)
        if not record.exists or (accepts and not accepts(row.agent_id, record)):
            return None
        fields = self._filter.fields_of(record)
        if not (is_match or self._is_match(fields)):
            return None
        values = [conditions.field_at(fields, field.name) for field in self._order]
        return Row(row.agent_id, row.record, list(map(ordering.sort_value, values)))

    def _in_field_order(self, matches: list[Row], selected: state.Selected) -> list[Row]:
        """Every reply has all untested records, so drop those that belong to other pages."""
        selection = self._request.selection

        def rank(values: Sequence[Any], agent_id: str, key: str) -> tuple[Any, ...]:
            return ordering.order_key(self._order, values), agent_id, key

        def rank_of_position(position: state.Position) -> tuple[Any, ...]:
            values = ordering.decode_position(self._order, position.value)
            return rank(values, position.agent_id, position.key)

        by_rank = {rank(row.sort_values, row.agent_id, row.record.key): row for row in matches}
        ranks = sorted(by_rank)
        if selection.HasField("after"):
            del ranks[: bisect_right(ranks, rank_of_position(selection.after))]
        if selected.HasField("next"):
            del ranks[bisect_right(ranks, rank_of_position(selected.next)) :]
        return [by_rank[each] for each in ranks]


class Paths(NamedTuple):
    """A page of a selection with a delimiter: agents and paths, and the commit that was read."""

    names: list[Name]
    has_more: bool
    served_at: int


async def paths(session: Session, request: state.ScanRequest) -> Paths:
    """Return a page of a selection with a delimiter."""
    response = await select(session, request)
    selected = response.selected
    names = [(agent.agent_id, path) for agent in selected.paths for path in agent.paths]
    return Paths(names, selected.HasField("next"), response.served_at)
