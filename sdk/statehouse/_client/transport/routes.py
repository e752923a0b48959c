"""Routes: the names of channels, which say what to dial and who should serve the calls.

A route is an address, ``leader via ADDRESS`` or ``MEMBER_ADDRESS via ADDRESS``. It appears in error
messages as it is. The node at ADDRESS forwards the calls of the last two kinds.
"""

from typing import Final

from statehouse_proto import routing

_VIA: Final = " via "


def to_leader(address: str) -> str:
    """Return the route to the leader through the node at `address`."""
    return f"{routing.LEADER}{_VIA}{address}"


def to_member(member_address: str, address: str) -> str:
    """Return the route to a member through the node at `address`."""
    return f"{member_address}{_VIA}{address}"


def address_of(route: str) -> str:
    """Return the address to dial."""
    return route.rpartition(_VIA)[2]


def header_of(route: str) -> tuple[str, str]:
    """Return the header to send with each call."""
    target = route.rpartition(_VIA)[0]
    if not target:
        return routing.HEADER, routing.LOCAL
    return routing.HEADER, target if target == routing.LEADER else routing.MEMBER + target
