"""Makes folders of certificates as `statehousectl secure` does, also wrong ones."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from statehouse_cluster.network.certificates import NodeCertificates

from statehouse import _x509 as certificates

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from statehouse._x509 import KeyPair

LOCAL = ("localhost", "127.0.0.1")


class Authority:
    """Signs whatever a test wants."""

    def __init__(self, folder: Path, pair: KeyPair | None = None) -> None:
        self.folder = folder
        self.pair = pair or certificates.make_authority(datetime.now(UTC))

    def make(
        self,
        owner: str,
        *,
        hosts: Sequence[str] = LOCAL,
        age_days: int = 0,
        days: int = 90,
        key: object = None,
    ) -> KeyPair:
        """A certificate for "node/NAME" or "user/NAME", made some days ago.

        key: as from another program, such as one of RSA.
        """
        made_at = datetime.now(UTC) - timedelta(days=age_days)
        return certificates.make_certificate(self.pair, owner, hosts, made_at, days, key)

    def store(self, folder: str, pair: KeyPair) -> Path:
        """The folder with this certificate, as a node wants it."""
        path = self.folder / folder
        path.mkdir(parents=True, exist_ok=True)
        key = path / "node.key"
        key.touch(0o600)
        key.write_bytes(pair.key)
        (path / "ca.crt").write_bytes(self.pair.certificate)
        (path / "node.crt").write_bytes(pair.certificate)
        return path

    def context(self, pair: KeyPair | None, **changes: object) -> ssl.SSLContext:
        """How somebody connects who has this certificate, or none, and trusts everybody."""
        made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        made.check_hostname = False
        made.verify_mode = ssl.CERT_NONE
        for name, value in changes.items():
            setattr(made, name, value)
        if pair is not None:
            path = self.store("stranger", pair)
            made.load_cert_chain(path / "node.crt", path / "node.key")
        return made

    def node(self, name: str) -> NodeCertificates:
        """What a node of this name proves itself with."""
        folder = self.store(name, self.make(f"node/{name}"))
        return NodeCertificates(folder, name, [], print, print)
