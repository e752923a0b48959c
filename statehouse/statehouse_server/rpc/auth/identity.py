"""Says who a client is by what gRPC knows of its call."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from statehouse import _x509
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.auth.permissions import NODE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    OwnerOf = Callable[[Iterable[tuple[str, str]]], str]
    """Gets names with their kinds; returns "user/NAME", "node/NAME" or nothing."""
    Context = Any
    """Of a gRPC call."""

HEADER: Final = "authorization"
SCHEME: Final = "Bearer "
FOR_USER: Final = "statehouse-user"
"""With this a node says for whom it makes a call."""
_OWNER: Final = b"statehouse://"


class Owners:
    """Says whose certificates are."""

    def __init__(self, owner_of: OwnerOf | None = None) -> None:
        """owner_of: tells it by their names; None: they are named as this product does it."""
        self._owner_of = owner_of
        self.facts_of = lru_cache(maxsize=1024)(self._facts_of)
        """Of a verified certificate in PEM: the owner, the number, and since when it is valid.

        The owner is "user/NAME" or "node/NAME", the time in seconds since 1970.
        """

    def owner(self, context: Context) -> str:
        """Whose certificate the client has: a user's name, or "node/NAME"; empty: nobody's."""
        if self._owner_of is not None:
            return self.certificate(context)[0].removeprefix("user/")
        # Quicker than to look into the certificate.
        for identity in context.peer_identities() or ():
            if identity.startswith(_OWNER):
                owner: str = identity.removeprefix(_OWNER).decode("ascii", "replace")
                # A user called node/n1 is no node.
                return owner.removeprefix("user/") if owner.count("/") == 1 else ""
        return ""

    def certificate(self, context: Context) -> tuple[str, str, int]:
        """The facts of the client's certificate."""
        found = context.auth_context().get("x509_pem_cert") or (b"",)
        return self.facts_of(bytes(found[0]))

    def _facts_of(self, certificate: bytes) -> tuple[str, str, int]:
        if not certificate:
            return "", "", 0
        owner, begin = _x509.leaf_owner_and_not_before(certificate)
        if self._owner_of is not None:
            owner = self._owner_of(_x509.subject_names(certificate))
        return owner, _x509.serial(certificate), int(begin.timestamp())


def user_of(owner: str, spoken_for: str) -> str:
    """Who makes the call: whose certificate it is, or for whom a node says that it speaks."""
    if spoken_for and not owner.startswith(f"{NODE}/"):
        raise RequestError(
            Reason.NOT_AUTHENTICATED, f"{owner or 'this client'} is no node, and speaks for nobody"
        )
    return spoken_for or owner


def header_of(context: Context, wanted: str) -> str:
    """A header of a call; empty if it has none."""
    for name, value in context.invocation_metadata() or ():
        if name == wanted:
            return str(value)
    return ""
