"""What every kind of selection works with: the request's rows, and the parts of its reply."""

from collections.abc import Generator, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

from statehouse._shared.selection import conditions
from statehouse_proto.v2 import state_pb2

from statehouse_server.core.keys import agent_key, last_name, names
from statehouse_server.core.pages import AgentScan, Scope, Span
from statehouse_server.core.pauses import Pause
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.backend import StateView
from statehouse_server.rpc.services.selections import earlier_clients
from statehouse_server.rpc.services.selections.filters import Filter


class Hit(NamedTuple):
    """A record to send."""

    row_key: bytes
    is_untested: bool = False


Part = Hit | state_pb2.Selected | Pause
"""What a selection yields. The messages are merged."""
Steps = Generator[Pause, None, None]


class Source:
    """The rows that one request may choose from."""

    def __init__(
        self, view: StateView, request: state_pb2.ScanRequest, at: int, caller: Caller
    ) -> None:
        self.view = view
        self.at = at
        self.selection = selection = request.selection
        self.scope = Scope(
            *(request.namespace, request.agent_id, request.prefix),
            *(selection.is_agent_prefix, selection.is_whole_key, selection.delimiter),
        )
        self.reader = view.page_reader(at)
        self.filter = Filter(
            selection.conditions,
            conditions.compile_test if selection.compares_by_kind else earlier_clients.compile_test,
            only_items=selection.only_items,
            may_parse_bytes=selection.only_items or selection.HasField("nearest"),
        )
        self.window_rows = 0
        """How many rows it has read without pages."""
        self._caller = caller

    def parts(self, after: tuple[str, str] | None = None) -> Iterator[Span | AgentScan | Pause]:
        """Like `PageReader.parts`, without the agents that the caller may not read."""
        scope, caller, may_read = self.scope, self._caller, None
        if scope.is_agent_prefix and not caller.may_read_all_of(scope.namespace, scope.agent_id):
            if not caller.may_read_any_of(scope.namespace, scope.agent_id):
                # Skipping agents takes time, which would reveal whether any have a guessed prefix.
                return iter(())
            may_read = partial(caller.may_read, scope.namespace)
        return self.reader.parts(scope, after, may_read)

    def spans(self, after: tuple[str, str] | None = None) -> Iterator[Span | Pause]:
        """Yields all rows, by agent and key."""
        for part in self.parts(after):
            if isinstance(part, AgentScan):
                yield from self.reader.spans(part)
            else:
                yield part

    @property
    def after(self) -> tuple[str, str] | None:
        """The agent and the key of the selection's position."""
        if not self.selection.HasField("after"):
            return None
        position = self.selection.after
        return (
            position.agent_id if self.scope.is_agent_prefix else self.scope.agent_id,
            position.key,
        )

    def add_names(self, message: Any, row_keys: Iterable[bytes]) -> None:
        """Adds to the `keys` of a message, and across agents also to its `agent_ids`."""
        if not self.scope.is_agent_prefix:
            agent_bytes = len(agent_key(*self.scope[:2]))
            message.keys.extend([last_name(row_key, agent_bytes) for row_key in row_keys])
            return
        for _, agent_id, key in map(names, row_keys):
            message.agent_ids.append(agent_id)
            message.keys.append(key)


class Best:
    """The lowest of many ranks, which are tuples that end with a row key."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._ranks: list[Any] = []
        self.worst: Any = None
        """Once there are enough, the highest that is still among them."""

    def __len__(self) -> int:
        return min(len(self._ranks), self._count)

    def add(self, ranks: list[Any]) -> None:
        worst = self.worst
        self._ranks += ranks if worst is None else [rank for rank in ranks if rank < worst]
        if len(self._ranks) >= 2 * self._count:
            self.sorted()

    def sorted(self) -> list[Any]:
        self._ranks.sort()
        del self._ranks[self._count :]
        if self._ranks and len(self._ranks) == self._count:
            self.worst = self._ranks[-1]
        return self._ranks
