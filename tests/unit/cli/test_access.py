"""Saying who may do what."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from hashlib import sha256

from statehouse.models.auth import AccessToken, Quota, User

from statehouse import _x509 as certificates


def test_a_ban_by_credentials_is_of_the_user_and_not_of_the_authority(ctl, fake, tmp_path):
    now = datetime(2026, 1, 1, tzinfo=UTC)
    authority = certificates.make_authority(now)
    ada = certificates.make_certificate(authority, "user/ada", (), now, days=1)
    file = tmp_path / "ada.toml"
    parts = {"ca": authority.certificate, "certificate": ada.certificate, "key": ada.key}
    file.write_text("".join(f'{name} = """\n{pem.decode()}"""\n' for name, pem in parts.items()))
    assert ctl("access", "ban", str(file)).code == 0
    assert fake.banned == [certificates.serial_of(ada.certificate)]


def test_whoever_ends_or_replaces_credentials_hears_of_the_token_that_is_left(ctl, fake, tmp_path):
    now = datetime(2026, 1, 1, tzinfo=UTC)
    ada = certificates.make_certificate(
        certificates.make_authority(now), "user/ada", (), now, days=1
    )
    file = tmp_path / "ada.toml"
    file.write_text(f'token = "sh_1_secret"\ncertificate = """\n{ada.certificate.decode()}"""\n')
    left = "is not revoked; to end it: statehousectl access token revoke first"
    assert left not in ctl("access", "ban", str(file)).err
    digest = sha256(b"sh_1_secret").hexdigest()
    fake.users = [User("ada", ("reader",), (AccessToken("first", digest),))]
    assert left in ctl("access", "ban", str(file)).err
    assert left not in ctl("access", "ban", str(file), "--lift").err
    ended = ctl("access", "token", "new", "ada", "--file", str(file))
    assert (ended.code, left in ended.err) == (1, True)
    assert "sh_1_secret" in file.read_text()
    file.write_text('token = "sh_1_secret"')
    assert left in ctl("access", "ban", str(file)).err
    assert "end at once" in ctl("access", "token", "new", "bob", "--expires", "0h").err


def test_a_file_without_a_certificate_of_its_own_bans_nobody(ctl, fake, tmp_path):
    now = datetime(2026, 1, 1, tzinfo=UTC)
    authority = certificates.make_authority(now)
    for pem in authority:
        (tmp_path / "file").write_bytes(pem)
        ended = ctl("access", "ban", str(tmp_path / "file"))
        assert "no certificate of a user or a node" in ended.err
    for name in ("ada.crt", "ada", "db1"):  # The last two are hexadecimal numbers, too.
        assert f"there is no file {name};" in ctl("access", "ban", name).err
    assert fake.banned == []


def test_a_client_alone_says_what_reads_certificates(ctl, tmp_path, monkeypatch):
    file = tmp_path / "node.crt"
    file.write_text("nothing")
    monkeypatch.setitem(sys.modules, "cryptography", None)
    ended = ctl("access", "ban", str(file))
    assert (ended.code, "pip install cryptography" in ended.err) == (1, True)


def test_copies_without_a_file_are_banned_by_the_certificate_that_followed_them(
    ctl, fake, tmp_path
):
    now = datetime(2026, 1, 2, tzinfo=UTC)
    authority = certificates.make_authority(now)
    for owner in ("user/ada", "node/n1"):
        made = certificates.make_certificate(authority, owner, ["n1"], now, days=1)
        (tmp_path / "now.crt").write_bytes(made.certificate)
        done = ctl("access", "ban", str(tmp_path / "now.crt"), "--earlier")
        assert f"certificates of {owner} from before {tmp_path}/now.crt are banned" in done.out
    first = datetime(2026, 1, 1, tzinfo=UTC)
    assert fake.banned == [("user/ada", first, False), ("node/n1", first, False)]
    assert ctl("access", "ban", str(tmp_path / "now.crt"), "--of", "user/ada").code == 2


def test_a_role_may_have_a_quota(ctl, fake):
    made = ctl("access", "role", "slow", "--quota", "commits_per_s=10, watchers=2")
    assert made.out == "role slow may use at most commits_per_s = 10, watchers = 2\n"
    assert fake.roles == [("slow", [], Quota(commits_per_s=10, watchers=2))]
    for wrong in ("commits=1", "commits_per_s", "commits_per_s=-1", "watchers=1,watchers=2"):
        assert "is no quota" in ctl("access", "role", "slow", "--quota", wrong).err
