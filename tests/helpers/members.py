"""Changes of members as operators make them: repeated until the cluster says that they are done.

An election or a slow disk may interrupt each of them. Then it is repeated, as docs/operations.md
says.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse import StatehouseError
from tests.helpers.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse import Statehouse

PATIENCE_S = 120.0
"""Longer than the time that a client gives to one call."""


def add(client: Statehouse, peer_address: str) -> None:
    """Adds the node that waits there; every addition is repeated once, so that this works."""
    done = f"at {peer_address} belongs to this cluster already"
    _repeat(lambda: list(client.add_member(peer_address)), done, f"the node {done}")


def remove(client: Statehouse, name: str) -> None:
    """Removes a member, who may lead."""
    _repeat(lambda: client.remove_member(name), f"no member named {name}", f"{name} removed")


def transfer_leadership(client: Statehouse, name: str = "") -> None:
    """Gives the lead to a member, by default to any other one."""

    def leads() -> bool:
        try:
            client.transfer_leadership(name or None)
        except StatehouseError as error:
            raise AssertionError(str(error)) from None
        return not name or client.cluster_status().leader_name == name

    eventually(leads, timeout_s=PATIENCE_S, what=f"{name or 'another one'} leads")


def _repeat(change: Callable[[], object], refusal: str, what: str) -> None:
    """Until the change is refused because it is done."""

    def is_done() -> bool:
        try:
            change()
        except StatehouseError as error:
            if refusal not in str(error):
                raise AssertionError(str(error)) from None
            return True
        return False

    eventually(is_done, timeout_s=PATIENCE_S, what=what)
