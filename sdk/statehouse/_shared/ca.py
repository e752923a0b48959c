"""The cluster's certificate authority (CA), stored in a directory. Requires `cryptography`.

ca.key, ca.crt   the CA; during a rotation ca.crt holds the new certificate, then the old one
vouched.crt      during a rotation, the new CA cross-signed by the old one, so that new files
                 can be distributed in any order
url              the endpoints to write into credentials files
NAME/            the certificate directory of a node
NAME.toml        the credentials of a user
first-admin      the SHA-256 hash of the token in admin.toml
"""

from __future__ import annotations

import errno
import os
import secrets
import tempfile
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Final

from statehouse_platform.files import sync, sync_directory

from statehouse._shared import text_files, x509
from statehouse._shared.x509 import KeyPair

FIRST_ADMIN: Final = "first-admin"
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


class CAError(Exception):
    """A CA operation failed. The message says why and what to do."""


class CertificateAuthority:
    """Issues node and user certificates into its directory."""

    def __init__(self, directory: Path, now: datetime, days: int) -> None:
        """Load the CA. New certificates are valid for `days`. Raises CAError."""
        self.directory = directory
        self._now = now
        self._days = days
        try:
            key, self._trusted_pem = (
                _read(directory / "ca.key").encode(),
                _read(directory / "ca.crt").encode(),
            )
            trusted_pairs = [
                KeyPair(certificate, key) for certificate in x509.split(self._trusted_pem)
            ]
        except OSError as error:
            raise CAError(
                f"{error.filename}: {error.strerror}; use the directory created by `cert init`"
            ) from None
        except ValueError as error:
            raise CAError(f"{directory} contains no valid CA: {error}") from None
        signing_pairs = [pair for pair in trusted_pairs if x509.key_matches(pair)]
        if not signing_pairs:
            raise CAError(f"{directory / 'ca.key'} does not match {directory / 'ca.crt'}")
        self._pair = signing_pairs[0]
        self.is_rotating = len(trusted_pairs) > 1 and self._pair is trusted_pairs[0]
        """Whether the previous CA is still trusted."""

    @classmethod
    def create(
        cls,
        directory: Path,
        nodes: Mapping[str, Sequence[str]],
        port: int,
        now: datetime,
        days: int,
    ) -> CertificateAuthority:
        """Atomically create a directory with a CA, node certificates and admin credentials.

        `nodes` maps each node name to its hosts. Clients connect to the first host.
        """
        target = directory.resolve()
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f".{target.name}-", dir=target.parent) as temporary:
            staging = Path(temporary) / "ca"
            staging.mkdir(0o700)
            pair = x509.create_ca(now)
            _write(staging / "ca.key", pair.key, secret=True)
            _write(staging / "ca.crt", pair.certificate)
            url = ",".join(f"{_url_host(hosts[0])}:{port}" for hosts in nodes.values())
            _write(staging / "url", url.encode())
            ca = cls(staging, now, days)
            for name, hosts in nodes.items():
                ca.issue_node(name, hosts)
            ca.issue_admin()
            try:
                staging.rename(target)
            except OSError as error:
                if error.errno not in (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR):
                    raise
                raise CAError(f"{directory} already exists and is not empty") from None
        sync_directory(target.parent)
        ca.directory = directory
        return ca

    @property
    def name(self) -> str:
        """The CA's common name, which is the issuer of its certificates."""
        return x509.common_name(self._pair.certificate)

    @property
    def early_expiry(self) -> str:
        """The CA's expiry date if it shortens the validity of new certificates, otherwise ""."""
        expires_at = x509.not_after(self._pair.certificate)
        return (
            f"{expires_at:%Y-%m-%d}" if expires_at < self._now + timedelta(days=self._days) else ""
        )

    def nodes(self) -> list[str]:
        """Return the names of the nodes that have a directory here."""
        return sorted({path.parent.name for path in self.directory.glob("*/node.*")})

    def users(self) -> list[str]:
        """Return the names of the users that have credentials here."""
        return sorted(path.stem for path in self.directory.glob("*.toml"))

    def add_node(self, name: str, hosts: Sequence[str]) -> None:
        """Issue a node certificate and add the node to the endpoints of future credentials."""
        self.issue_node(name, hosts)
        url = _read(self.directory / "url").strip()
        endpoint = f"{_url_host(hosts[0])}:{url.rpartition(':')[2]}"
        if endpoint not in url.split(","):
            _write(self.directory / "url", f"{url},{endpoint}".encode())

    def issue_node(self, name: str, hosts: Iterable[str]) -> None:
        """Create or replace the certificate directory of a node."""
        names = list(dict.fromkeys([*hosts, *LOOPBACK_HOSTS]))
        pair = self._issue(f"node/{name}", names)
        _write(self.directory / name / "ca.crt", self._trusted_pem)
        _write(self.directory / name / "node.key", pair.key, secret=True)
        _write(self.directory / name / "node.crt", pair.certificate)
        if (self.directory / FIRST_ADMIN).exists():
            _write(self.directory / name / FIRST_ADMIN, (self.directory / FIRST_ADMIN).read_bytes())

    def issue_admin(self) -> None:
        """Create the credentials of the user admin, with a new token.

        The token becomes valid when the leader finds its hash in its own `first-admin` file.
        """
        token = f"sh_{secrets.token_hex(4)}_{secrets.token_urlsafe(32)}"
        for directory in (self.directory, *[self.directory / name for name in self.nodes()]):
            _write(directory / FIRST_ADMIN, sha256(token.encode()).hexdigest().encode())
        self.issue_user("admin", token)

    def issue_user(self, name: str, token: str = "") -> None:
        """Create or replace a user's credentials. Without `token`, an existing token is kept."""
        pair = self._issue(f"user/{name}", [])
        token = token or self._token_of(name)
        texts = {"ca": self._trusted_pem, "certificate": pair.certificate, "key": pair.key}
        url = _read(self.directory / "url").strip()
        expires_at = self._now + timedelta(days=self._days)
        lines = [f"# Credentials of {name}, valid until {expires_at:%Y-%m-%d}. Keep secret."]
        lines.append(f'url = "{url}"')
        lines += [f'token = "{token}"'] if token else []
        lines += [f'{key} = """\n{text.decode()}"""' for key, text in texts.items()]
        _write(self.directory / f"{name}.toml", "\n".join([*lines, ""]).encode(), secret=True)

    def renew(self, name: str) -> None:
        """Reissue the certificates of the node and of the user with this name, if they exist."""
        if name in self.users():
            self.issue_user(name)
        if name in self.nodes():
            path = self.directory / name / "node.crt"
            if not path.exists():
                raise CAError(
                    f"{path} is missing, so the hosts of {name} are unknown: reissue it with "
                    f"`cert node {name}=HOST`, or delete the directory if the node was removed"
                )
            self.issue_node(name, x509.subject_hosts(_read(path).encode()))

    def renew_all(self) -> list[str]:
        """Renew the certificates of all nodes and users, and return their names."""
        names = list(dict.fromkeys([*self.nodes(), *self.users()]))
        for name in names:
            self.renew(name)
        return names

    def start_rotation(self) -> CertificateAuthority:
        """Create and return the next CA. Both are trusted until `finish_rotation`.

        Safe to repeat after an interruption: the signing key always matches a trusted certificate.
        """
        if self.is_rotating:
            return self
        successor = x509.create_ca(self._now)
        cross_signed = x509.cross_sign(self._pair, successor.certificate, self._now)
        _write(self.directory / "vouched.crt", cross_signed)
        _write(self.directory / "ca.crt", successor.certificate + self._pair.certificate)
        _write(self.directory / "ca.key", successor.key, secret=True)
        return CertificateAuthority(self.directory, self._now, self._days)

    def finish_rotation(self) -> None:
        """Reissue all files without the previous CA, so that it is no longer trusted."""
        self._trusted_pem, self.is_rotating = self._pair.certificate, False
        self.renew_all()
        # Written last, so that an interrupted run can be repeated.
        _write(self.directory / "ca.crt", self._trusted_pem)
        (self.directory / "vouched.crt").unlink(missing_ok=True)

    def token_digest(self, name: str) -> str:
        """Return the hash of the token in a user's credentials here, or "" if there is none."""
        token = self._token_of(name) if name in self.users() else ""
        return token and sha256(token.encode()).hexdigest()

    def _token_of(self, name: str) -> str:
        file = self.directory / f"{name}.toml"
        return str(tomllib.loads(_read(file)).get("token", "")) if file.exists() else ""

    def _issue(self, owner: str, hosts: Sequence[str]) -> KeyPair:
        expired_at = x509.not_after(self._pair.certificate)
        if expired_at <= self._now:
            raise CAError(
                f"the CA expired on {expired_at:%Y-%m-%d}, and this host's date is"
                f" {self._now:%Y-%m-%d}; no certificate was issued. If that date is right, replace"
                " the CA with `statehousectl cert rotate-ca`"
            )
        pair = x509.issue_certificate(self._pair, owner, hosts, self._now, self._days)
        if not self.is_rotating:
            return pair
        return KeyPair(pair.certificate + (self.directory / "vouched.crt").read_bytes(), pair.key)


def _read(path: Path) -> str:
    try:
        return text_files.read_text(path)
    except text_files.NotUtf8Error as error:
        raise CAError(str(error)) from None


def _write(path: Path, data: bytes, *, secret: bool = False) -> None:
    """Write a file atomically and durably. A secret file is never readable by other users."""
    if not path.parent.exists():
        path.parent.mkdir(parents=True)
        sync_directory(path.parent.parent)
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    descriptor = os.open(
        temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if secret else 0o644
    )
    with open(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        sync(descriptor)
    temporary.replace(path)
    # A new ca.key must not become durable before the matching ca.crt.
    sync_directory(path.parent)


def _url_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host
