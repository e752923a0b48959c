"""Finds the agents that have all of some texts, in the order of a search by attributes.

An agent is searched for one text at a time, up to the first match. The first text that it lacks
rules it out, and is then tried first on the next agent. So a search for "order 5521" soon looks
only for "5521", although nearly every agent has "order".
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from statehouse_server.core.query_results import FoundAgent
from statehouse_server.core.text_queries import AgentsCursor, AgentsReport, Cursor
from statehouse_server.storage.text_search import TextSearch

_MATCHES_MAX: Final = 64
"""A stream ends after this many. A client may want just one page, and reads each match more slowly
than the node finds it."""
_READ_AHEAD: Final = 32
"""Listing this many agents in a row, before searching them, saves a sixth of the CPU."""


class AgentTextSearch:
    """One search, made of a `TextSearch` for each text."""

    def __init__(self, searches: Sequence[TextSearch], start: AgentsCursor) -> None:
        self._searches = searches
        self._order = list(range(len(searches)))
        self._cursor = start

    def run(
        self, agents: Iterable[FoundAgent | None], may_read: Callable[[str], bool]
    ) -> Iterator[AgentsReport | None]:
        """Searches the agents after the cursor. Yields reports, and None after each other step."""
        between_agents = Cursor(self._cursor.within.at)
        match_count = 0
        for agent in _read_ahead(agents):
            yield None
            # The user may have lost a permission since the agent was listed.
            if agent is None or not may_read(agent.agent_id):
                continue
            is_match = yield from self._has_all(agent.agent_id)
            after = agent.sort_key, agent.commit_ts, agent.agent_id
            self._cursor = AgentsCursor(between_agents, (), after, self._cursor.searched + 1)
            if is_match:
                yield AgentsReport(self._cursor, agent)
                match_count += 1
                if match_count == _MATCHES_MAX:
                    return
        yield AgentsReport(self._cursor, is_last=True)

    def _has_all(self, agent_id: str) -> Generator[AgentsReport | None, None, bool]:
        beginning = Cursor(self._cursor.within.at, agent_id)
        start, missing = beginning, tuple(self._order)
        if self._cursor.within.agent_id == agent_id:
            start, missing = self._cursor.within, self._cursor.missing
        while missing:
            if not (yield from self._has_first(missing, start)):
                self._order.remove(missing[0])
                self._order.insert(0, missing[0])
                return False
            start, missing = beginning, missing[1:]
        return True

    def _has_first(
        self, missing: tuple[int, ...], start: Cursor
    ) -> Generator[AgentsReport | None, None, bool]:
        """Whether an agent has the first of some texts, or an opaque value that may hide it."""
        for report in self._searches[missing[0]].run_in_agent(start):
            if report is None:
                yield None
            elif report.matches:
                return True
            else:
                yield AgentsReport(replace(self._cursor, within=report.cursor, missing=missing))
        return False


def _read_ahead(agents: Iterable[FoundAgent | None]) -> Iterator[FoundAgent | None]:
    listed = []
    for agent in agents:
        yield None
        if agent is not None:
            listed.append(agent)
        if len(listed) == _READ_AHEAD:
            yield from listed
            listed = []
    yield from listed
