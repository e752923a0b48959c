"""Loads the certificates of a node, and loads them again when their files change."""

from __future__ import annotations

import ipaddress
import math
import ssl
import time
from contextlib import suppress
from threading import Lock
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from statehouse_cluster.interfaces import CertificateInfo, Revocations
from statehouse_cluster.network.cert_identity import Names, names_in

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from pathlib import Path

WRONG_TIMES: Final = (9, 10)
"""OpenSSL's codes for a certificate that does not count yet, or no more."""
_FILES: Final = ("ca.crt", "node.crt", "node.key")
_LOOK_S: Final = 1.0
"""How often the files are looked at, at most."""
_DAY_S: Final = 86_400
_WARNING_DAYS: Final = (1, 7, 30)


class CertificateError(Exception):
    """A node cannot prove who it is with these files; the text says why and what to do."""


Pem = tuple[bytes, bytes, bytes]
"""The authority, the certificate and its key."""


class _Loaded(NamedTuple):
    pem: Pem
    contexts: dict[bool, ssl.SSLContext]
    """By whether the node accepts the connection."""
    web: ssl.SSLContext
    authorities: frozenset[bytes]
    facts: CertificateInfo


class NodeCertificates:
    """The certificates in a folder, as last found whole; used by any thread."""

    def __init__(
        self,
        folder: Path,
        name: str,
        hosts: Collection[str],
        report: Callable[[str], None],
        warn: Callable[[str], None],
        names: Names | None = None,
    ) -> None:
        """hosts: what others connect to, so the certificate must name them.

        names: how the certificates of nodes and users are told; None: as this product names them.

        Raises CertificateError.
        """
        self._report, self._warn = report, warn
        self.withdrawals = 0
        self._paths = [folder / file for file in _FILES]
        self.bans = Revocations(frozenset(), {})
        self._name = name
        self.owner_of = (names or Names()).owner_of
        self._hosts = hosts
        self._lock = Lock()
        self._looked_at_s = time.monotonic()
        self._state = self._states()
        self._loaded = self._load()
        self._warned_days = math.inf
        self._complaint = ""
        """What was last said to be wrong with the files."""
        self._look_at_end()

    def context(self, *, accepts: bool) -> ssl.SSLContext:
        """For the next connection with another node."""
        return self._current().contexts[accepts]

    def web_context(self) -> ssl.SSLContext:
        """For connections that need no certificate of the other side; the same until it changes."""
        return self._current().web

    def pem(self) -> Pem:
        """For the next connection with a client."""
        return self._current().pem

    def ban(self, serials: Collection[str], began_before_s: Mapping[str, int]) -> None:
        """Sets which certificates are revoked, on open connections too; see `Revocations`."""
        bans = Revocations(frozenset(serials), began_before_s)
        if bans != self.bans:
            self.bans = bans

    def facts(self) -> CertificateInfo:
        """About the certificate of this node.

        Ask regularly: so new files, and the coming end of the old ones, are noticed.
        """
        return self._current().facts

    def _current(self) -> _Loaded:
        with self._lock:
            now_s = time.monotonic()
            if now_s < self._looked_at_s + _LOOK_S:
                return self._loaded
            self._looked_at_s = now_s
            try:
                states = self._states()
                if states != self._state:
                    before, self._loaded = self._loaded, self._load()
                    # Only after success: the cause of a failure, such as the mode of the key or the
                    # clock, may go away without a change of the files.
                    self._state = states
                    self._warned_days = math.inf
                    self.withdrawals += bool(before.authorities - self._loaded.authorities)
                    self._report(f"loaded the new certificates in {self._paths[0].parent}")
                self._complaint = ""
            except CertificateError as error:
                if str(error) != self._complaint:
                    self._complaint = str(error)
                    self._warn(f"the certificates from before count until a restart: {error}")
            self._look_at_end()
            return self._loaded

    def _look_at_end(self) -> None:
        """Warns 30, 7 and 1 days before the certificate ends, and when it has ended."""
        days = (self._loaded.facts.ends_at_s - time.time_ns() // 10**9) / _DAY_S
        passed = next((limit for limit in (0, *_WARNING_DAYS) if days <= limit), math.inf)
        if passed < self._warned_days:
            self._warned_days = passed
            left = math.ceil(days)
            when = "has ended" if days <= 0 else f"ends in {left} day{'s' if left > 1 else ''}"
            self._warn(f"{self._paths[1]} {when}; make a new one: statehousectl secure renew")

    def _states(self) -> list[tuple[int, int, int]]:
        try:
            found = [path.stat() for path in self._paths]
        except PermissionError as error:
            raise _not_readable(error) from None
        except OSError as error:
            raise CertificateError(
                f"{error.filename}: {error.strerror}; give the folder that `statehousectl secure` "
                "made for this node"
            ) from None
        return [(state.st_ino, state.st_size, state.st_mtime_ns) for state in found]

    def _load(self) -> _Loaded:
        authority, certificate, key = self._paths
        try:
            state = key.stat()
            # Kubernetes gives secrets to root and lets the node's group read them.
            if state.st_mode & (0o037 if state.st_uid == 0 else 0o077):
                raise CertificateError(f"others can read {key}: chmod 600 {key}")
            pem = authority.read_bytes(), certificate.read_bytes(), key.read_bytes()
            contexts = {accepts: self._context(accepts) for accepts in (True, False)}
            said = rehearse_handshake(contexts[True], contexts[False])
        except ssl.SSLCertVerificationError as error:
            clock = "if the clock is right here, and where it was made, " * (
                error.verify_code in WRONG_TIMES
            )
            raise CertificateError(
                f"{certificate} is refused with {authority}: {error.verify_message}; {clock}make a "
                "new one: statehousectl secure renew"
            ) from error
        except PermissionError as error:
            raise _not_readable(error) from None
        except (OSError, ValueError) as error:
            raise CertificateError(
                f"{certificate} and {key} cannot be used: {error}; copy them again"
            ) from None
        self._check(said, certificate)
        issuer = {key: value for part in said["issuer"] for key, value in part}
        ends_at_s = ssl.cert_time_to_seconds(said["notAfter"])
        authorities = frozenset(contexts[True].get_ca_certs(binary_form=True))
        facts = CertificateInfo(issuer.get("commonName", ""), ends_at_s)
        web = self._context(True)
        web.verify_mode = ssl.CERT_OPTIONAL
        return _Loaded(pem, contexts, web, authorities, facts)

    def _context(self, accepts: bool) -> ssl.SSLContext:
        authority, certificate, key = self._paths
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if accepts else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # Between nodes the node's name counts, not that of its machine.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(authority)
        context.load_cert_chain(certificate, key)
        if accepts:
            context.num_tickets = 0
        return context

    def _check(self, facts: dict[str, Any], certificate: Path) -> None:
        names = facts.get("subjectAltName", ())
        if self.owner_of(names_in(facts)) != f"node/{self._name}":
            owners = [value for _, value in names_in(facts)]
            raise CertificateError(
                f"{certificate} is that of {', '.join(owners) or 'nobody'}, and this node is "
                f"{self._name}: copy the folder that was made for it"
            )
        hosts = {_plain(value) for kind, value in names if kind in ("DNS", "IP Address")}
        missing = [host for host in self._hosts if _plain(host) not in hosts]
        if missing:
            raise CertificateError(
                f"{certificate} does not name {missing[0]}, where clients find this node; make it "
                f"again: statehousectl secure node {self._name}={missing[0]}"
            )


def rehearse_handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> dict[str, Any]:
    """Has both sides shake hands without a network; returns what the client's certificate says.

    Raises ssl.SSLError.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    opening = client.wrap_bio(to_client, to_server)
    for side in (opening, accepting) * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return accepting.getpeercert() or {}


def _not_readable(error: PermissionError) -> CertificateError:
    return CertificateError(
        f"this user may not read {error.filename}: give the folder and all in it to the user that "
        "runs the node, by chown -R"
    )


def _plain(host: str) -> str:
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return host.lower()
