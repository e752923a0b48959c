"""The `cert` commands that manage the CA. Revocation is covered by test_auth.py."""

import errno
import os
import shutil
import ssl
import tomllib
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from statehouse._client.blocking.auth import Auth
from statehouse._client.blocking.cluster import Cluster
from statehouse._shared.ca import CertificateAuthority
from statehouse._shared.x509 import not_after
from statehouse.cli.main import cli
from statehouse.errors import InvalidRequestError, UnavailableError
from statehouse_cluster.network.certificates import NodeCertificates, handshake_in_memory

from statehouse import config


@pytest.fixture
def cert(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def describe(_):
        raise UnavailableError("these nodes do not exist")

    monkeypatch.setattr(Auth, "describe", describe)

    def run(*arguments, fails=""):
        result = CliRunner().invoke(cli, ["cert", *arguments])
        assert (result.exit_code != 0) == bool(fails), result.output
        assert fails in result.output
        return result.output

    return run


def test_init_creates_node_directories_and_admin_credentials(cert, tmp_path):
    cert("init", "n1=10.0.0.1,db1.corp", "n2=::1", "--port", "4000")
    directory = tmp_path / "certs"
    NodeCertificates(directory / "n1", "n1", ["10.0.0.1", "db1.corp", "127.0.0.1"], print, print)
    NodeCertificates(directory / "n2", "n2", ["::1"], print, print)
    client = config.resolve(None, None, None, {}, directory / "admin.toml")
    assert client.endpoints == ("10.0.0.1:4000", "[::1]:4000")
    for secret in ("ca.key", "admin.toml", "n1/node.key"):
        assert (directory / secret).stat().st_mode & 0o777 == 0o600
    assert "PRIVATE KEY" not in repr(client)


def test_init_never_overwrites_a_ca(cert, tmp_path):
    cert("init", "n1=10.0.0.1")
    before = (tmp_path / "certs/ca.key").read_bytes()
    cert("init", "n1=10.0.0.1", fails="not empty; to add a node: statehousectl cert node")
    assert (tmp_path / "certs/ca.key").read_bytes() == before


def test_duplicate_node_is_rejected(cert, tmp_path):
    cert("init", "n1=10.0.0.1", "n1=10.0.0.2", fails="duplicate node name")
    assert list(tmp_path.iterdir()) == []


def test_an_interrupted_init_leaves_nothing_and_may_be_repeated(cert, tmp_path, monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(CertificateAuthority, "_issue", interrupted)
        cert("init", "n1=10.0.0.1", fails="Aborted")
    assert not list(tmp_path.iterdir())
    cert("init", "n1=10.0.0.1")


def test_nodes_and_users_are_added_and_renewed(cert, tmp_path):
    cert("init", "n1=10.0.0.1")
    cert("node", "n4=10.0.0.4")
    cert("user", "ada", "--days", "2")
    assert "10.0.0.1:50051,10.0.0.4:50051" in (tmp_path / "certs/ada.toml").read_text()
    files = [tmp_path / "certs" / file for file in ("n1/node.crt", "ada.toml", "admin.toml")]
    before = [file.read_bytes() for file in files]
    assert cert("renew").splitlines() == [
        "copy certs/n1 to node n1",
        "copy certs/n4 to node n4",
        "give certs/ada.toml to ada; keep it secret",
        "give certs/admin.toml to admin; keep it secret",
    ]
    assert all(file.read_bytes() != old for file, old in zip(files, before, strict=True))
    NodeCertificates(tmp_path / "certs/n1", "n1", ["10.0.0.1"], print, print)
    cert("renew", "n7", fails="has no n7; it has n1, n4, ada, admin")
    (tmp_path / "certs/n4/node.crt").unlink()
    cert("renew", fails="the hosts of n4 are unknown: reissue it with `cert node n4")


def test_certificates_do_not_outlive_the_ca(cert, tmp_path, monkeypatch):
    cert("init", "n1=10.0.0.1")
    assert "expire with the CA" not in cert("renew")
    monkeypatch.setattr(
        "statehouse.cli.commands.cert._now", lambda: datetime.now(UTC) + timedelta(days=3500)
    )
    assert "expire with the CA on 20" in cert("renew")
    expiry_times = {
        not_after((tmp_path / "certs" / file).read_bytes()) for file in ("ca.crt", "n1/node.crt")
    }
    assert len(expiry_times) == 1


def test_an_expired_ca_issues_nothing_until_it_is_rotated(cert, monkeypatch):
    cert("init", "n1=10.0.0.1")
    monkeypatch.setattr(
        "statehouse.cli.commands.cert._now", lambda: datetime.now(UTC) + timedelta(days=4000)
    )
    cert("renew", fails="replace the CA with `statehousectl cert rotate-ca`")
    cert("user", "ada", fails="no certificate was issued")
    cert("rotate-ca")
    cert("renew")


def test_a_node_and_a_user_of_one_name_are_both_renewed(cert, tmp_path):
    cert("init", "n1=10.0.0.1")
    cert("user", "n1")
    files = [tmp_path / "certs" / file for file in ("n1/node.crt", "n1.toml")]
    before = [file.read_bytes() for file in files]
    assert cert("renew", "n1").splitlines() == [
        "copy certs/n1 to node n1",
        "give certs/n1.toml to n1; keep it secret",
    ]
    assert all(file.read_bytes() != old for file, old in zip(files, before, strict=True))


def test_ca_rotation_works_with_files_distributed_in_any_order(cert, tmp_path):
    directory = tmp_path / "certs"
    cert("init", "n1=10.0.0.1", "n2=10.0.0.2")
    cert("rotate-ca", "--finish", fails="no CA rotation is in progress")
    stages = [_nodes(directory, tmp_path / "old")]
    assert "for every user with a token" in cert("rotate-ca")
    stages.append(_nodes(directory, tmp_path / "both"))
    cert("rotate-ca")  # as after an interruption
    stages.append(_nodes(directory, tmp_path / "again"))
    old, overlap, repeated = stages
    assert overlap["n1"].info().issuer == repeated["n1"].info().issuer != old["n1"].info().issuer
    CertificateAuthority(directory, datetime.now(UTC), 90).finish_rotation()
    new = _nodes(directory, tmp_path / "new")
    for before, after in ((old, overlap), (overlap, new), (repeated, new)):
        handshake_in_memory(
            before["n1"].context(server_side=True), after["n2"].context(server_side=False)
        )
        handshake_in_memory(
            after["n1"].context(server_side=True), before["n2"].context(server_side=False)
        )
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake_in_memory(
            new["n1"].context(server_side=True), old["n2"].context(server_side=False)
        )


def _nodes(directory, copy):
    """Load the nodes' certificates from a copy of the directory as it is now."""
    shutil.copytree(directory, copy)
    return {name: NodeCertificates(copy / name, name, [], print, print) for name in ("n1", "n2")}


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("init", "n1"), "is not NAME=HOST"),
        (("init", "../n1=10.0.0.1"), "is not a valid name"),
        (("init", "n1=10.0.0.1:50051"), "do not include a port"),
        (("user", "ada/../n1"), "is not a valid name"),
        (("user", "ada"), "use the directory created by `cert init`"),
    ],
)
def test_invalid_arguments_are_rejected(cert, tmp_path, arguments, reason):
    cert(*arguments, fails=reason)
    assert not (tmp_path / "certs").exists()


def test_admin_command_issues_a_new_token(cert, tmp_path):
    cert("init", "n1=10.0.0.1")
    directory = tmp_path / "certs"
    before = tomllib.loads((directory / "admin.toml").read_text())["token"]
    assert "copy certs/n1/first-admin to node n1" in cert("admin")
    token = tomllib.loads((directory / "admin.toml").read_text())["token"]
    assert token != before
    assert (directory / "n1/first-admin").read_text() == sha256(token.encode()).hexdigest()
    cert("renew")
    assert tomllib.loads((directory / "admin.toml").read_text())["token"] == token


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (None, "No such file"),
        ("url = ", "is not valid TOML"),
        ('url = "n1"', "lacks 'ca'"),
        ('url = 1\nca = ""\ncertificate = ""\nkey = ""', "all values must be strings"),
    ],
)
def test_invalid_credentials_file_is_rejected(tmp_path, text, reason):
    file = tmp_path / "ada.toml"
    if text is not None:
        file.write_text(text)
    with pytest.raises(InvalidRequestError, match=reason):
        config.resolve(None, None, None, {"STATEHOUSE_CREDENTIALS": str(file)})


def test_rotation_does_not_finish_while_the_node_has_no_leader(cert, monkeypatch):
    cert("init", "n1=10.0.0.1")
    cert("rotate-ca")
    joining = SimpleNamespace(name="n4", leader_name="", members=())
    monkeypatch.setattr(Cluster, "status", lambda _: joining)
    cert("rotate-ca", "--finish", fails="n4 has no leader")
    assert CertificateAuthority(Path("certs"), datetime.now(UTC), 90).is_rotating


def test_init_reports_the_real_cause_of_a_failed_rename(cert, monkeypatch):
    def fail(path, _target):
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    monkeypatch.setattr(Path, "rename", fail)
    cert("init", "n1=10.0.0.1", fails=os.strerror(errno.EIO))
