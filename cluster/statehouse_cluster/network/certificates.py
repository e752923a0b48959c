"""Loads a node's certificates, and reloads them when the files change."""

import ipaddress
import math
import ssl
import time
from codecs import BOM_UTF8
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple

from statehouse_platform import certificates

from statehouse_cluster.interfaces import CertificateInfo, Revocations
from statehouse_cluster.network.cert_identity import IdentityPatterns, names_in

VALIDITY_ERROR_CODES: Final = (9, 10)
"""OpenSSL's verification codes for "not yet valid" and "expired"."""
_FILE_NAMES: Final = ("ca.crt", "node.crt", "node.key")
_CHECK_INTERVAL_S: Final = 1.0
"""Minimum interval between checks for changed files."""
_DAY_S: Final = 86_400
_WARNING_DAYS: Final = (1, 7, 30)


class CertificateError(Exception):
    """The node's certificate files are unusable. The message says why and what to do."""


Pem = tuple[bytes, bytes, bytes]
"""The CA certificate, the node's certificate and its private key."""


class _LoadedCertificates(NamedTuple):
    pem: Pem
    contexts: dict[bool, ssl.SSLContext]
    """Keyed by `server_side`."""
    web: ssl.SSLContext
    """The server context for HTTPS, in which client certificates are optional."""
    cas: frozenset[bytes]
    info: CertificateInfo


class NodeCertificates:
    """The most recent valid certificates in a directory. Thread-safe."""

    def __init__(
        self,
        directory: Path,
        name: str,
        hosts: Collection[str],
        report: Callable[[str], None],
        warn: Callable[[str], None],
        patterns: IdentityPatterns | None = None,
    ) -> None:
        """Load the certificates.

        Args:
            directory: Contains ca.crt, node.crt and node.key.
            name: This node's name, which the certificate must carry.
            hosts: The hosts that clients connect to, which the certificate must include.
            report: Receives informational log lines.
            warn: Receives warnings.
            patterns: Maps certificate names to nodes and users; None for the default patterns.

        Raises:
            CertificateError: The files are missing, unreadable or invalid.
        """
        self._report, self._warn = report, warn
        self.ca_removals = 0
        self._paths = [directory / file for file in _FILE_NAMES]
        self.revocations = Revocations(frozenset(), {})
        self._name = name
        self.owner_of = (patterns or IdentityPatterns()).owner_of
        self._hosts = hosts
        self._lock = Lock()
        self._checked_at_s = time.monotonic()
        self._file_stats = self._stat_files()
        self._loaded = self._load()
        self._warned_days = math.inf
        self._reload_error = ""
        """The last reload error that was logged."""
        self._refused_since_s = 0.0
        self._warn_about_expiry()

    def context(self, *, server_side: bool) -> ssl.SSLContext:
        """Return the TLS context for the next peer connection."""
        return self._current().contexts[server_side]

    def web_context(self) -> ssl.SSLContext:
        """Return a server context with optional client certificates. It changes only on reload."""
        return self._current().web

    def pem(self) -> Pem:
        """Return the credentials for the next client connection."""
        return self._current().pem

    def set_revocations(self, serials: Collection[str], issued_before_s: Mapping[str, int]) -> None:
        """Set the revoked certificates (see `Revocations`). Open connections are affected too."""
        revocations = Revocations(frozenset(serials), issued_before_s)
        if revocations != self.revocations:
            self.revocations = revocations

    def info(self) -> CertificateInfo:
        """Return details of this node's certificate.

        Call this periodically: it also reloads changed files and warns about expiry.
        """
        info = self._current().info
        with self._lock:
            if not self._reload_error:
                return info
            age_s = time.monotonic() - self._refused_since_s
            return info._replace(fault=self._reload_error, fault_age_s=age_s)

    def _current(self) -> _LoadedCertificates:
        with self._lock:
            now_s = time.monotonic()
            if now_s < self._checked_at_s + _CHECK_INTERVAL_S:
                return self._loaded
            self._checked_at_s = now_s
            try:
                stats = self._stat_files()
                if stats != self._file_stats:
                    previous, self._loaded = self._loaded, self._load()
                    # Update only on success: the cause of a failure, such as the clock, may be
                    # fixed without changing the files.
                    self._file_stats = stats
                    self._warned_days = math.inf
                    self.ca_removals += bool(previous.cas - self._loaded.cas)
                    self._report(f"loaded the new certificates in {self._paths[0].parent}")
                self._reload_error = ""
            except CertificateError as error:
                if not self._reload_error:
                    self._refused_since_s = now_s
                if str(error) != self._reload_error:
                    self._reload_error = str(error)
                    self._warn(
                        f"certificate reload failed; still using the previous certificates: {error}"
                    )
            self._warn_about_expiry()
            return self._loaded

    def _warn_about_expiry(self) -> None:
        """Warn 30, 7 and 1 days before the certificate expires, and once it has expired."""
        days = (self._loaded.info.expires_at_s - time.time_ns() // 10**9) / _DAY_S
        threshold = next((limit for limit in (0, *_WARNING_DAYS) if days <= limit), math.inf)
        if threshold < self._warned_days:
            self._warned_days = threshold
            days_left = math.ceil(days)
            expiry = (
                "has expired"
                if days <= 0
                else f"expires in {days_left} day{'s' if days_left > 1 else ''}"
            )
            self._warn(f"{self._paths[1]} {expiry}; renew it: statehousectl cert renew")

    def _stat_files(self) -> list[tuple[int, ...]]:
        try:
            stats = [path.stat() for path in self._paths]
        except PermissionError as error:
            raise _permission_error(error) from None
        except OSError as error:
            raise CertificateError(
                f"{error.filename}: {error.strerror}; use the directory that `statehousectl cert` "
                "created for this node"
            ) from None
        # A new mode or owner can keep the node from starting, just as new contents can.
        return [
            (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_mode, stat.st_uid)
            for stat in stats
        ]

    def _load(self) -> _LoadedCertificates:
        ca, certificate, key = self._paths
        try:
            stat = key.stat()
            # Kubernetes mounts secrets as owned by root and readable by the node's group.
            if stat.st_mode & (0o037 if stat.st_uid == 0 else 0o077):
                raise CertificateError(f"{key} is accessible to other users: chmod 600 {key}")
            pem = _read_pem(ca), _read_pem(certificate), _read_pem(key)
            contexts = {server_side: self._context(server_side) for server_side in (True, False)}
            session = handshake_in_memory(contexts[True], contexts[False])
        except ssl.SSLCertVerificationError as error:
            clock_advice = "check the clocks here and where it was issued, then " * (
                error.verify_code in VALIDITY_ERROR_CODES
            )
            raise CertificateError(
                f"{certificate} failed verification against {ca}: {error.verify_message}; "
                f"{clock_advice}renew it: statehousectl cert renew"
            ) from error
        except PermissionError as error:
            raise _permission_error(error) from None
        except (OSError, ValueError) as error:
            raise CertificateError(
                f"{certificate} and {key} cannot be used: {error}; copy them again"
            ) from None
        decoded: dict[str, Any] = session.getpeercert() or {}
        self._check(decoded, certificate)
        chain = _verified_chain(session)
        if problem := certificates.grpc_problem(chain):
            raise CertificateError(f"no client could connect with {certificate}: {problem}")
        issuer = {key: value for part in decoded["issuer"] for key, value in part}
        expires_at_s = int(certificates.first_to_expire(chain).not_after.timestamp())
        cas = frozenset(contexts[True].get_ca_certs(binary_form=True))
        info = CertificateInfo(issuer.get("commonName", ""), expires_at_s)
        web_context = self._context(True)
        web_context.verify_mode = ssl.CERT_OPTIONAL
        return _LoadedCertificates(pem, contexts, web_context, cas, info)

    def _context(self, server_side: bool) -> ssl.SSLContext:
        ca, certificate, key = self._paths
        context = ssl.SSLContext(
            ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT
        )
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # Peers are authenticated by node name, not by host name.
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(ca)
        context.load_cert_chain(certificate, key)
        if server_side:
            context.num_tickets = 0
        return context

    def _check(self, decoded: dict[str, Any], certificate: Path) -> None:
        names = decoded.get("subjectAltName", ())
        if self.owner_of(names_in(decoded)) != f"node/{self._name}":
            owners = [value for _, value in names_in(decoded)]
            raise CertificateError(
                f"{certificate} was issued to {', '.join(owners) or 'no name'}, but this node is "
                f"{self._name}: copy the directory that was created for it"
            )
        hosts = {_normalize_host(value) for kind, value in names if kind in ("DNS", "IP Address")}
        missing = [host for host in self._hosts if _normalize_host(host) not in hosts]
        if missing:
            raise CertificateError(
                f"{certificate} does not include {missing[0]}, the host that clients connect to; "
                f"reissue it: statehousectl cert node {self._name}={missing[0]}"
            )


def handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext) -> ssl.SSLObject:
    """Perform a TLS handshake in memory, and return the server's session.

    Raises ssl.SSLError.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server_session = server.wrap_bio(to_server, to_client, server_side=True)
    client_session = client.wrap_bio(to_client, to_server)
    for side in (client_session, server_session) * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return server_session


def _verified_chain(session: ssl.SSLObject) -> list[certificates.Certificate]:
    """Return the peer's chain up to its root, without the certificates that it does not need."""
    # The public method of the same name needs Python 3.13.
    chain = session._sslobj.get_verified_chain()  # type: ignore[attr-defined]
    return certificates.parse("".join(certificate.public_bytes() for certificate in chain))


def _read_pem(path: Path) -> bytes:
    """Return a file's content for gRPC, which unlike OpenSSL does not skip a byte order mark."""
    pem = path.read_bytes().removeprefix(BOM_UTF8)
    if b"-----BEGIN" not in pem:
        raise CertificateError(
            f"{path} is not PEM text. If it is UTF-16, which Windows PowerShell's `>` writes, save"
            " it as UTF-8; otherwise copy it again"
        )
    return pem


def _permission_error(error: PermissionError) -> CertificateError:
    return CertificateError(
        f"permission denied for {error.filename}: the user that runs the node must own the "
        "certificate directory and its files; use chown -R"
    )


def _normalize_host(host: str) -> str:
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return host.lower()
