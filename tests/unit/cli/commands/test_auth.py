"""Users, roles, tokens and certificate revocation."""

import json
import sys
from datetime import UTC, datetime

import pytest
from statehouse._shared import x509
from statehouse.models.auth import Quota
from statehouse.testing import Server

NOW = datetime(2026, 1, 2, tzinfo=UTC)
CA = x509.create_ca(NOW)


@pytest.fixture(scope="module")
def server():
    """Access control is cluster-wide, so these tests do not use the shared node."""
    with Server() as server:
        with server.client() as client:
            client.auth.set_user("root", ["admin"])
        yield server


def issue(owner):
    return x509.issue_certificate(CA, owner, ["n1"], NOW, days=1)


def test_revoking_a_credentials_file_revokes_the_user_certificate_not_the_ca(ctl, client, tmp_path):
    ada, file = issue("user/ada"), tmp_path / "ada.toml"
    parts = {"ca": CA.certificate, "certificate": ada.certificate, "key": ada.key}
    file.write_text("".join(f'{name} = """\n{pem.decode()}"""\n' for name, pem in parts.items()))
    before = set(client.auth.describe().revoked_serials)
    assert ctl("cert", "revoke", file).code == 0
    assert set(client.auth.describe().revoked_serials) - before == {x509.serial(ada.certificate)}
    assert ctl("cert", "revoke", file, "--undo").code == 0
    assert set(client.auth.describe().revoked_serials) == before


def test_warns_about_a_token_that_stays_valid(ctl, client, tmp_path):
    def write(token):
        certificate = issue("user/ada").certificate.decode()
        file.write_text(f'token = "{token}"\ncertificate = """\n{certificate}"""\n')

    file = tmp_path / "ada.toml"
    client.auth.set_user("ada", ["reader"])
    token = client.auth.create_token("ada")
    hint = f"is not revoked; to revoke it: statehousectl token revoke {token.split('_')[1]}"
    write("sh_1_unknown")
    assert "is not revoked" not in ctl("cert", "revoke", file).err
    write(token)
    assert hint in ctl("cert", "revoke", file).err
    assert hint not in ctl("cert", "revoke", file, "--undo").err
    result = ctl("token", "create", "ada", "--file", file)
    assert (result.code, hint in result.err) == (1, True)
    assert token in file.read_text()
    file.write_text(f'token = "{token}"')
    assert hint in ctl("cert", "revoke", file).err
    assert ctl("token", "revoke", token.split("_")[1]).code == 0
    assert hint not in ctl("cert", "revoke", file).err


def test_token_with_a_zero_lifetime_is_rejected(ctl):
    assert "expire immediately" in ctl("token", "create", "bob", "--expires", "0h").err


def test_file_without_a_leaf_certificate_revokes_nothing(ctl, client, ts, tmp_path):
    for pem in CA:
        (tmp_path / "file").write_bytes(pem)
        assert "no user or node certificate" in ctl("cert", "revoke", tmp_path / "file").err
    for name in ("ada.crt", "ada", "db1"):  # The last two are also valid hexadecimal.
        assert f"no such file: {name};" in ctl("cert", "revoke", name).err
    assert client.head().commit_ts == ts(0)


def test_only_certificate_files_require_the_certs_extra(ctl, tmp_path, monkeypatch):
    (tmp_path / "node.crt").write_text("not a certificate")
    monkeypatch.setitem(sys.modules, "cryptography", None)
    monkeypatch.delitem(sys.modules, "statehouse._shared.x509")
    monkeypatch.delitem(sys.modules, "statehouse._shared.ca", raising=False)
    monkeypatch.delattr("statehouse._shared.x509")
    for command in (("revoke", tmp_path / "node.crt"), ("user", "ada")):
        result = ctl("cert", *command)
        assert (result.code, 'pip install -e "./sdk[certs]"' in result.err) == (1, True)
    assert ctl("cert", "revoke", "abcdef12").code == 0


@pytest.mark.parametrize("owner", ["user/eve", "node/n7"])
def test_revoke_earlier_uses_the_owner_and_start_of_the_certificate(ctl, client, tmp_path, owner):
    file = tmp_path / "new.crt"
    file.write_bytes(issue(owner).certificate)
    result = ctl("cert", "revoke", file, "--earlier")
    assert result.out == f"certificates of {owner} issued before {file} are revoked\n"
    (revocation,) = (str(r) for r in client.auth.describe().revoked_owners if owner in str(r))
    assert "2026-01-01" in revocation
    assert ctl("cert", "revoke", file, "--owner", owner).code == 2


def test_role_with_a_quota(ctl, client):
    result = ctl("role", "set", "slow", "--quota", "commits_per_s=10, watchers=2")
    assert result.out == "role slow may use at most commits_per_s = 10, watchers = 2\n"
    (role,) = (role for role in client.auth.describe().roles if role.name == "slow")
    assert (role.grants, role.quota) == ((), Quota(commits_per_s=10, watchers=2))
    for invalid in ("commits=1", "commits_per_s", "commits_per_s=-1", "watchers=1,watchers=2"):
        assert "is not a valid quota" in ctl("role", "set", "slow", "--quota", invalid).err


def test_users_and_roles_are_set_listed_and_deleted(ctl):
    def names(kind):
        return [entry["name"] for entry in json.loads(ctl(kind, "list", "-o", "json").out)]

    assert ctl("role", "set", "clerk", "--allow", "read", "--scope", "default/a").code == 0
    assert ctl("user", "set", "carl", "--role", "clerk").code == 0
    assert ("clerk" in names("role"), "carl" in names("user")) == (True, True)
    assert ctl("role", "delete", "clerk").code == 1
    assert ctl("user", "delete", "carl").code == 0
    assert ctl("role", "delete", "clerk", "--reason", "unused").code == 0
    assert ("clerk" in names("role"), "carl" in names("user")) == (False, False)
    assert any(line.endswith("unused") for line in ctl("audit").lines)
