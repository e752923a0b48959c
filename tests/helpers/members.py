"""Membership changes, retried until the cluster confirms them.

An election or a slow disk can interrupt a change. The operations guide says to retry it.
"""

from collections.abc import Callable
from contextlib import suppress

from statehouse.errors import MembershipError

from statehouse import Statehouse, StatehouseError, UnavailableError
from tests.helpers.waiting import eventually


def initialize(client: Statehouse) -> None:
    """Initialize a cluster whose nodes were just started, and wait until it has a leader."""

    def is_initialized() -> bool:
        with suppress(MembershipError, UnavailableError):
            client.cluster.initialize()
        try:
            return client.health() == "ok"
        except StatehouseError as error:
            raise AssertionError(str(error)) from None

    eventually(is_initialized, description="an initialized cluster")


def add(client: Statehouse, peer_address: str) -> None:
    """Add the joining node at this address. Always retries once, which tests idempotence."""
    done_message = f"at {peer_address} is already a member of this cluster"
    _retry_until_done(
        lambda: list(client.cluster.add_member(peer_address)),
        done_message,
        f"the node {done_message}",
    )


def remove(client: Statehouse, name: str) -> None:
    """Remove a member, which may be the leader."""
    _retry_until_done(
        lambda: client.cluster.remove_member(name), f"no member named {name}", f"{name} removed"
    )


def transfer_leadership(client: Statehouse, name: str = "") -> None:
    """Transfer leadership to the named member, or by default to any other member."""

    def try_transfer() -> bool:
        try:
            client.cluster.transfer_leadership(name or None)
        except StatehouseError as error:
            raise AssertionError(str(error)) from None
        return not name or client.cluster.status().leader_name == name

    eventually(try_transfer, description=f"{name or 'another member'} leads")


def _retry_until_done(change: Callable[[], object], done_message: str, description: str) -> None:
    """Retry the change until it fails with the error that means it is already done."""

    def is_done() -> bool:
        try:
            change()
        except StatehouseError as error:
            if done_message not in str(error):
                raise AssertionError(str(error)) from None
            return True
        return False

    eventually(is_done, description=description)
