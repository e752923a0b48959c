"""Creates certificate directories for tests, including invalid ones."""

import ssl
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from statehouse._shared import x509
from statehouse._shared.x509 import KeyPair
from statehouse_cluster.network.certificates import NodeCertificates

LOCAL = ("localhost", "127.0.0.1")


class CertificateAuthority:
    """A certificate authority (CA) that signs anything."""

    def __init__(self, directory: Path, pair: KeyPair | None = None) -> None:
        self.directory = directory
        self.pair = pair or x509.create_ca(datetime.now(UTC))

    def make(
        self,
        owner: str,
        *,
        hosts: Sequence[str] = LOCAL,
        age_days: int = 0,
        days: int = 90,
        key: object = None,
    ) -> KeyPair:
        """Issue a certificate for "node/NAME" or "user/NAME", backdated by `age_days`.

        `key` is an externally generated private key, such as an RSA key.
        """
        issued_at = datetime.now(UTC) - timedelta(days=age_days)
        return x509.issue_certificate(self.pair, owner, hosts, issued_at, days, key)

    def store(self, directory: str, pair: KeyPair) -> Path:
        """Write a node's certificate directory and return its path."""
        path = self.directory / directory
        path.mkdir(parents=True, exist_ok=True)
        key = path / "node.key"
        key.touch(0o600)
        key.write_bytes(pair.key)
        (path / "ca.crt").write_bytes(self.pair.certificate)
        (path / "node.crt").write_bytes(pair.certificate)
        return path

    def context(self, pair: KeyPair | None, **changes: object) -> ssl.SSLContext:
        """Return a client TLS context that presents `pair`, if any, and verifies nothing."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        for name, value in changes.items():
            setattr(context, name, value)
        if pair is not None:
            path = self.store("client", pair)
            context.load_cert_chain(path / "node.crt", path / "node.key")
        return context

    def node(self, name: str) -> NodeCertificates:
        """Return valid certificates for the named node."""
        directory = self.store(name, self.make(f"node/{name}"))
        return NodeCertificates(directory, name, [], print, print)
