"""What the user may change, so that pages offer nothing else. The node enforces it regardless."""

import asyncio
from collections.abc import Iterable
from typing import Final

from statehouse import AsyncStatehouse, InvalidRequestError, StatehouseError
from statehouse.errors import NotAuthenticatedError
from statehouse.models import AccessCheck

_VERBS: Final = ("write", "erase")
_LEADER_TIMEOUT_S: Final = 2.0


async def read_access(client: AsyncStatehouse, *, has_leader: bool) -> AccessCheck:
    """Return who the user is and what it may read, by the latest rules if there is a leader."""
    if has_leader:
        try:
            async with asyncio.timeout(_LEADER_TIMEOUT_S):
                return await client.auth.check_access("read")
        except NotAuthenticatedError:
            raise
        except (StatehouseError, TimeoutError):
            pass
    # Pages use stale reads too, and are needed most while there is no leader.
    return await client.with_options(stale=True).auth.check_access("read")


class Permissions:
    """The node's answers for one request. What has not been loaded counts as denied."""

    def __init__(self, *, is_read_only: bool) -> None:
        self._is_read_only = is_read_only
        self._answers: dict[tuple[str, str, str], bool] = {}

    async def load(self, client: AsyncStatehouse, agent_ids: Iterable[str] = ()) -> None:
        """Ask about the client's whole namespace and, where that is denied, about these agents."""
        if self._is_read_only:
            return
        for names in ({""}, set(agent_ids)):
            await asyncio.gather(
                *(self._ask(client, verb, name) for verb in _VERBS for name in names)
            )

    def allows(self, verb: str, agent_id: str = "", *, namespace: str) -> bool:
        """Return whether the user may `write` or `erase` an agent, or else the whole namespace."""
        return any(self._answers.get((verb, namespace, name)) for name in ("", agent_id))

    async def _ask(self, client: AsyncStatehouse, verb: str, agent_id: str) -> None:
        question = (verb, client.namespace, agent_id)
        if question in self._answers or self.allows(verb, namespace=client.namespace):
            return
        try:
            answer = await client.with_options(stale=True).auth.check_access(verb, agent_id)
        except InvalidRequestError:  # The page itself reports a name that is not valid.
            return
        self._answers[question] = answer.allowed
