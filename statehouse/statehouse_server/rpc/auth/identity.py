"""Extracts a client's identity from its certificate and gRPC metadata."""

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, Final

from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.auth.permissions import NODE

OwnerOf = Callable[[Iterable[tuple[str, str]]], str]
"""Maps a certificate's (kind, name) pairs to "user/NAME", "node/NAME" or ""."""
Context = Any
"""A gRPC servicer context."""

CERTIFICATES: Final = "certificates"
TOKENS: Final = "tokens"
BOTH: Final = "both"
"""The values of the setting `client_auth`."""

HEADER: Final = "authorization"
SCHEME: Final = "Bearer "
FOR_USER: Final = "statehouse-user"
"""The header in which a node names the user that it forwards a call for."""
FOR_CERTIFICATE: Final = "statehouse-user-certificate"
"""The serial number and notBefore time of that user's certificate, to check for revocation."""
_OWNER_URI_PREFIX: Final = b"statehouse://"


class Owners:
    """Maps certificates to their owners."""

    def __init__(self, owner_of: OwnerOf | None = None) -> None:
        """`owner_of` maps certificate names to an owner. None uses the default naming scheme."""
        self._owner_of = owner_of
        self.parse_certificate = lru_cache(maxsize=1024)(self._parse)
        """Returns the owner, serial number and notBefore time of a verified PEM certificate.

        The owner is "user/NAME" or "node/NAME", and the time is in Unix seconds.
        """

    def owner(self, context: Context) -> str:
        """The owner of the client certificate: a user name, "node/NAME", or "" if unknown."""
        if self._owner_of is not None:
            return self.certificate(context)[0].removeprefix("user/")
        # Faster than parsing the certificate.
        for identity in context.peer_identities() or ():
            if identity.startswith(_OWNER_URI_PREFIX):
                owner: str = identity.removeprefix(_OWNER_URI_PREFIX).decode("ascii", "replace")
                # A user named node/n1 must not pass as a node.
                return owner.removeprefix("user/") if owner.count("/") == 1 else ""
        return ""

    def certificate(self, context: Context) -> tuple[str, str, int]:
        """The owner, serial number and notBefore time of the client certificate."""
        certificates = context.auth_context().get("x509_pem_cert") or (b"",)
        return self.parse_certificate(bytes(certificates[0]))

    def _parse(self, certificate: bytes) -> tuple[str, str, int]:
        if not certificate:
            return "", "", 0
        from statehouse._shared import x509  # Slow to import, and an embedded node never needs it.

        owner, not_before = x509.leaf_owner_and_not_before(certificate)
        if self._owner_of is not None:
            owner = self._owner_of(x509.subject_names(certificate))
        return owner, x509.serial(certificate), int(not_before.timestamp())


def user_of(owner: str, on_behalf_of: str) -> str:
    """The effective user: the certificate's owner, or the user that a node is forwarding for."""
    if on_behalf_of and not owner.startswith(f"{NODE}/"):
        raise RequestError(
            Reason.NOT_AUTHENTICATED,
            f"{owner or 'this client'} is not a node, and cannot act on behalf of a user",
        )
    return on_behalf_of or owner


def forwarded_certificate(context: Context) -> tuple[str, str, int] | None:
    """Like `Owners.certificate`, for the user that a node forwards a call for, if there is one."""
    user = header_of(context, FOR_USER)
    serial, _, not_before_s = header_of(context, FOR_CERTIFICATE).partition(" ")
    if not (user and not_before_s.isdecimal() and len(not_before_s) < 20):
        return None
    return user if user.startswith(f"{NODE}/") else f"user/{user}", serial, int(not_before_s)


def header_of(context: Context, header_name: str) -> str:
    """Return a header's value, or "" if it is absent."""
    for name, value in context.invocation_metadata() or ():
        if name == header_name:
            return str(value)
    return ""
