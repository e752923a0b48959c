"""Keeps the folder in which the authority of a cluster makes certificates for nodes and users.

It holds ca.key, which signs; ca.crt, whom all trust; NAME/ for each node, NAME.toml for each user;
first-admin, the digest of the token in admin.toml.
While one authority follows another, ca.crt names both, the new one first. vouched.crt lets those
trust the new one who know the old one only, so files may be copied in any order.
"""

from __future__ import annotations

import errno
import os
import secrets
import tempfile
import tomllib
from datetime import timedelta
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final

from statehouse import _x509 as certificates
from statehouse._durability import sync_directory
from statehouse._x509 import KeyPair

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

FIRST_ADMIN: Final = "first-admin"
LOCAL: Final = ("localhost", "127.0.0.1", "::1")


class AuthorityRefused(Exception):
    """Nothing was made; the text says why, and what to do."""


class Authority:
    """An authority and its folder."""

    def __init__(self, folder: Path, now: datetime, days: int) -> None:
        """days: how long what it makes counts. Raises AuthorityRefused."""
        self.folder = folder
        self._now = now
        self._days = days
        try:
            key, self._trusted = (folder / "ca.key").read_bytes(), (folder / "ca.crt").read_bytes()
            known = [KeyPair(one, key) for one in certificates.split(self._trusted)]
        except OSError as error:
            raise AuthorityRefused(
                f"{error.filename}: {error.strerror}; give the folder that `secure init` made"
            ) from None
        except ValueError as error:
            raise AuthorityRefused(f"{folder} holds no authority: {error}") from None
        signing = [pair for pair in known if certificates.fits(pair)]
        if not signing:
            raise AuthorityRefused(f"{folder / 'ca.key'} is not the key of {folder / 'ca.crt'}")
        self._pair = signing[0]
        self.is_replacing = len(known) > 1 and self._pair is known[0]
        """Whether the authority before it is still trusted."""

    @classmethod
    def create(
        cls, folder: Path, nodes: Mapping[str, Sequence[str]], port: int, now: datetime, days: int
    ) -> Authority:
        """Makes a folder with an authority, these nodes and the user admin: whole or not at all.

        nodes: the hosts of each, the first being the one that clients connect to.
        """
        place = folder.resolve()
        place.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=f".{place.name}-", dir=place.parent) as unfinished:
            made = Path(unfinished) / "made"
            made.mkdir(0o700)
            pair = certificates.make_authority(now)
            _write(made / "ca.key", pair.key, secret=True)
            _write(made / "ca.crt", pair.certificate)
            url = ",".join(f"{_shown(hosts[0])}:{port}" for hosts in nodes.values())
            _write(made / "url", url.encode())
            authority = cls(made, now, days)
            for name, hosts in nodes.items():
                authority.make_node(name, hosts)
            authority.make_admin()
            try:
                made.rename(place)
            except OSError as error:
                if error.errno not in (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR):
                    raise
                raise AuthorityRefused(f"{folder} is there already, and not empty") from None
        sync_directory(place.parent)
        authority.folder = folder
        return authority

    @property
    def name(self) -> str:
        """What certificates call it."""
        return certificates.name_of(self._pair.certificate)

    @property
    def ends_early(self) -> str:
        """The day on which it ends, if what it makes would count for longer; else ""."""
        end = certificates.end_of(self._pair.certificate)
        return f"{end:%Y-%m-%d}" if end < self._now + timedelta(days=self._days) else ""

    def nodes(self) -> list[str]:
        """The nodes with a folder here."""
        return sorted({path.parent.name for path in self.folder.glob("*/node.*")})

    def users(self) -> list[str]:
        """The users whose credentials are here."""
        return sorted(path.stem for path in self.folder.glob("*.toml"))

    def add_node(self, name: str, hosts: Sequence[str]) -> None:
        """Makes the folder of a node to which credentials that are made later lead, too."""
        self.make_node(name, hosts)
        url = (self.folder / "url").read_text()
        place = f"{_shown(hosts[0])}:{url.rpartition(':')[2]}"
        if place not in url.split(","):
            _write(self.folder / "url", f"{url},{place}".encode())

    def make_node(self, name: str, hosts: Iterable[str]) -> None:
        """Makes the folder of a node, or makes it anew."""
        names = list(dict.fromkeys([*hosts, *LOCAL]))
        pair = self._certify(f"node/{name}", names)
        _write(self.folder / name / "ca.crt", self._trusted)
        _write(self.folder / name / "node.key", pair.key, secret=True)
        _write(self.folder / name / "node.crt", pair.certificate)
        if (self.folder / FIRST_ADMIN).exists():
            _write(self.folder / name / FIRST_ADMIN, (self.folder / FIRST_ADMIN).read_bytes())

    def make_admin(self) -> None:
        """Makes the credentials of the user admin with a new token.

        It counts as soon as the node that leads finds its digest in `first-admin` of its folder.
        """
        token = f"sh_{secrets.token_hex(4)}_{secrets.token_urlsafe(32)}"
        for folder in (self.folder, *[self.folder / name for name in self.nodes()]):
            _write(folder / FIRST_ADMIN, sha256(token.encode()).hexdigest().encode())
        self.make_user("admin", token)

    def make_user(self, name: str, token: str = "") -> None:
        """Makes the credentials of a user, or makes them anew; a token stays if none is given."""
        pair = self._certify(f"user/{name}", [])
        token = token or self._token_of(name)
        texts = {"ca": self._trusted, "certificate": pair.certificate, "key": pair.key}
        url = (self.folder / "url").read_text()
        end = self._now + timedelta(days=self._days)
        lines = [f"# Whoever has this file is {name}, until {end:%Y-%m-%d}.", f'url = "{url}"']
        lines += [f'token = "{token}"'] if token else []
        lines += [f'{key} = """\n{text.decode()}"""' for key, text in texts.items()]
        _write(self.folder / f"{name}.toml", "\n".join([*lines, ""]).encode(), secret=True)

    def renew(self, name: str) -> None:
        """Makes new certificates for the node and the user of this name whose old ones are here."""
        if name in self.users():
            self.make_user(name)
        if name in self.nodes():
            old = self.folder / name / "node.crt"
            if not old.exists():
                raise AuthorityRefused(
                    f"{old} is gone, which named the hosts of {name}: make it again by "
                    f"`secure node {name}=HOST`, or delete the folder if that node is no more"
                )
            self.make_node(name, certificates.hosts_of(old.read_bytes()))

    def renew_all(self) -> list[str]:
        """Renews every node and user here; returns their names."""
        names = list(dict.fromkeys([*self.nodes(), *self.users()]))
        for name in names:
            self.renew(name)
        return names

    def succeed(self) -> Authority:
        """Makes the authority that follows this one; both are trusted until `retire_old`.

        May be repeated if it was interrupted: what signs always fits what is trusted.
        """
        if self.is_replacing:
            return self
        successor = certificates.make_authority(self._now)
        vouched = certificates.vouch(self._pair, successor.certificate, self._now)
        _write(self.folder / "vouched.crt", vouched)
        _write(self.folder / "ca.crt", successor.certificate + self._pair.certificate)
        _write(self.folder / "ca.key", successor.key, secret=True)
        return Authority(self.folder, self._now, self._days)

    def retire_old(self) -> None:
        """Renews all, and lets nobody trust the authority before this one any more."""
        self._trusted, self.is_replacing = self._pair.certificate, False
        self.renew_all()
        # Last, so that it may be repeated if it was interrupted.
        _write(self.folder / "ca.crt", self._trusted)
        (self.folder / "vouched.crt").unlink(missing_ok=True)

    def _token_of(self, name: str) -> str:
        file = self.folder / f"{name}.toml"
        return str(tomllib.loads(file.read_text()).get("token", "")) if file.exists() else ""

    def _certify(self, owner: str, hosts: Sequence[str]) -> KeyPair:
        pair = certificates.make_certificate(self._pair, owner, hosts, self._now, self._days)
        if not self.is_replacing:
            return pair
        return KeyPair(pair.certificate + (self.folder / "vouched.crt").read_bytes(), pair.key)


def _write(path: Path, data: bytes, *, secret: bool = False) -> None:
    """Writes a file whole or not at all; a secret one is its owner's alone from the beginning."""
    if not path.parent.exists():
        path.parent.mkdir(parents=True)
        sync_directory(path.parent.parent)
    written = path.with_name(f"{path.name}.new")
    written.unlink(missing_ok=True)
    number = os.open(written, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if secret else 0o644)
    with open(number, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(number)
    written.replace(path)
    # A new ca.key must not reach the disk before the ca.crt that names it.
    sync_directory(path.parent)


def _shown(host: str) -> str:
    return f"[{host}]" if ":" in host else host
