"""Asks every node for its state now and then, once for all browsers."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from statehouse import NodeStatus, StatehouseError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

EVERY_S: Final = 2.0
ANSWER_S: Final = 1.5


@dataclass(frozen=True, slots=True)
class Node:
    """A node, and what it said of itself; None: it did not answer."""

    address: str
    status: NodeStatus | None
    problem: str = ""


class Nodes:
    """The cluster as its nodes told it last."""

    def __init__(self, client: AsyncStatehouse) -> None:
        self._client = client
        self.found: tuple[Node, ...] = ()

    async def watch(self) -> None:
        """Asks for ever."""
        while True:
            await self.ask()
            await asyncio.sleep(EVERY_S)

    async def ask(self) -> None:
        """Asks each member once; any node, as long as none has named the members."""
        addresses = [node.address for node in self.found if node.address]
        for status in self.up:
            addresses = [member.client_address for member in status.members] or addresses
        self.found = tuple(await asyncio.gather(*map(self._ask, addresses or [""])))

    async def _ask(self, address: str) -> Node:
        try:
            async with asyncio.timeout(ANSWER_S):
                status = await self._client.cluster.status(address or None)
                return Node(address or status.address, status)
        except TimeoutError:
            return Node(address, None, "no answer")
        except StatehouseError as error:
            return Node(address, None, str(error))

    @property
    def up(self) -> list[NodeStatus]:
        """What those said that answered."""
        return [node.status for node in self.found if node.status is not None]

    @property
    def leader(self) -> str:
        """The name of the leader; empty: there is none."""
        return next((status.name for status in self.up if status.role == "leader"), "")

    @property
    def health(self) -> str:
        """How the cluster is, in a few words."""
        if not self.up:
            return "no node answers"
        up = f"{len(self.up)} of {len(self.found)} nodes"
        return f"{up}, {self.leader} leads" if self.leader else f"{up}, nobody leads: reading only"

    @property
    def has_majority(self) -> bool:
        """Whether enough nodes answer to agree on a write."""
        return 2 * len(self.up) > len(self.found)

    @property
    def is_well(self) -> bool:
        """Whether all nodes answer, serve and follow one leader."""
        leader = self.leader
        following = [
            status
            for status in self.up
            if status.lifecycle == "serving" and status.leader_name == leader
        ]
        return bool(leader) and len(following) == len(self.found)
