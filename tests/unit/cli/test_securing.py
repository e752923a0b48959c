"""`secure` makes what nodes and clients load, and never writes over an authority."""

from __future__ import annotations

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
from statehouse._ca import Authority
from statehouse._sync.cluster import Cluster
from statehouse._x509 import end_of
from statehouse.cli import cert
from statehouse.cli.main import cli
from statehouse.errors import InvalidRequestError
from statehouse_cluster.network.certificates import NodeCertificates, handshake_in_memory

from statehouse import config


@pytest.fixture
def secure(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*arguments, fails=""):
        result = CliRunner().invoke(cli, ["secure", *arguments])
        assert (result.exit_code != 0) == bool(fails), result.output
        assert fails in result.output
        return result.output

    return run


def test_init_makes_a_folder_for_each_node_and_an_admin(secure, tmp_path):
    secure("init", "n1=10.0.0.1,db1.corp", "n2=::1", "--port", "4000")
    folder = tmp_path / "secure"
    NodeCertificates(folder / "n1", "n1", ["10.0.0.1", "db1.corp", "127.0.0.1"], print, print)
    NodeCertificates(folder / "n2", "n2", ["::1"], print, print)
    client = config.resolve(None, None, None, {}, folder / "admin.toml")
    assert client.endpoints == ("10.0.0.1:4000", "[::1]:4000")
    for secret in ("ca.key", "admin.toml", "n1/node.key"):
        assert (folder / secret).stat().st_mode & 0o777 == 0o600
    assert "PRIVATE KEY" not in repr(client)


def test_an_authority_is_never_written_over(secure, tmp_path):
    secure("init", "n1=10.0.0.1")
    before = (tmp_path / "secure/ca.key").read_bytes()
    secure("init", "n1=10.0.0.1", fails="not empty; to add a node: statehousectl secure node")
    assert (tmp_path / "secure/ca.key").read_bytes() == before


def test_a_node_is_named_once(secure, tmp_path):
    secure("init", "n1=10.0.0.1", "n1=10.0.0.2", fails="a node is there twice")
    assert list(tmp_path.iterdir()) == []


def test_an_interrupted_init_leaves_nothing_and_may_be_repeated(secure, tmp_path, monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(Authority, "_certify", interrupted)
        secure("init", "n1=10.0.0.1", fails="Aborted")
    assert not list(tmp_path.iterdir())
    secure("init", "n1=10.0.0.1")


def test_nodes_and_users_are_added_and_renewed(secure, tmp_path):
    secure("init", "n1=10.0.0.1")
    secure("node", "n4=10.0.0.4")
    secure("user", "ada", "--days", "2")
    assert "10.0.0.1:50051,10.0.0.4:50051" in (tmp_path / "secure/ada.toml").read_text()
    files = [tmp_path / "secure" / file for file in ("n1/node.crt", "ada.toml", "admin.toml")]
    before = [file.read_bytes() for file in files]
    assert secure("renew").splitlines() == [
        "copy secure/n1 to the machine of n1",
        "copy secure/n4 to the machine of n4",
        "give secure/ada.toml to ada, and to nobody else",
        "give secure/admin.toml to admin, and to nobody else",
    ]
    assert all(file.read_bytes() != old for file, old in zip(files, before, strict=True))
    NodeCertificates(tmp_path / "secure/n1", "n1", ["10.0.0.1"], print, print)
    secure("renew", "n7", fails="has no n7; it has n1, n4, ada, admin")
    (tmp_path / "secure/n4/node.crt").unlink()
    secure("renew", fails="gone, which named the hosts of n4: make it again by `secure node n4")


def test_nothing_counts_for_longer_than_its_authority(secure, tmp_path, monkeypatch):
    secure("init", "n1=10.0.0.1")
    assert "with their authority" not in secure("renew")
    monkeypatch.setattr(cert, "_now", lambda: datetime.now(UTC) + timedelta(days=3500))
    assert "these end with their authority on 20" in secure("renew")
    ends = {end_of((tmp_path / "secure" / file).read_bytes()) for file in ("ca.crt", "n1/node.crt")}
    assert len(ends) == 1


def test_a_node_and_a_user_of_one_name_are_both_renewed(secure, tmp_path):
    secure("init", "n1=10.0.0.1")
    secure("user", "n1")
    files = [tmp_path / "secure" / file for file in ("n1/node.crt", "n1.toml")]
    before = [file.read_bytes() for file in files]
    assert secure("renew", "n1").splitlines() == [
        "copy secure/n1 to the machine of n1",
        "give secure/n1.toml to n1, and to nobody else",
    ]
    assert all(file.read_bytes() != old for file, old in zip(files, before, strict=True))


def test_an_authority_is_replaced_while_files_are_copied_in_any_order(secure, tmp_path):
    folder = tmp_path / "secure"
    secure("init", "n1=10.0.0.1", "n2=10.0.0.2")
    secure("new-ca", "--finish", fails="else begin without --finish")
    stages = [_nodes(folder, tmp_path / "old")]
    secure("new-ca")
    stages.append(_nodes(folder, tmp_path / "both"))
    secure("new-ca")  # as after an interruption
    stages.append(_nodes(folder, tmp_path / "again"))
    old, both, again = stages
    assert both["n1"].info().issuer == again["n1"].info().issuer != old["n1"].info().issuer
    Authority(folder, datetime.now(UTC), 90).retire_old()
    new = _nodes(folder, tmp_path / "new")
    for before, after in ((old, both), (both, new), (again, new)):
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


def _nodes(folder, copy):
    """The nodes as they are when they get what is in the folder now."""
    shutil.copytree(folder, copy)
    return {name: NodeCertificates(copy / name, name, [], print, print) for name in ("n1", "n2")}


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("init", "n1"), "is not NAME=HOST"),
        (("init", "../n1=10.0.0.1"), "is no name"),
        (("init", "n1=10.0.0.1:50051"), "give it without a port"),
        (("user", "ada/../n1"), "is no name"),
        (("user", "ada"), "give the folder that `secure init` made"),
    ],
)
def test_what_cannot_be_is_refused_in_words(secure, tmp_path, arguments, reason):
    secure(*arguments, fails=reason)
    assert not (tmp_path / "secure").exists()


def test_a_lost_admin_gets_another_token(secure, tmp_path):
    secure("init", "n1=10.0.0.1")
    folder = tmp_path / "secure"
    before = tomllib.loads((folder / "admin.toml").read_text())["token"]
    assert "copy secure/n1/first-admin to the machine of n1" in secure("admin")
    token = tomllib.loads((folder / "admin.toml").read_text())["token"]
    assert token != before
    assert (folder / "n1/first-admin").read_text() == sha256(token.encode()).hexdigest()
    secure("renew")
    assert tomllib.loads((folder / "admin.toml").read_text())["token"] == token


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (None, "No such file"),
        ("url = ", "are no TOML"),
        ('url = "n1"', "lack 'ca'"),
        ('url = 1\nca = ""\ncertificate = ""\nkey = ""', "only texts stand there"),
    ],
)
def test_credentials_that_cannot_be_read_are_refused(tmp_path, text, reason):
    file = tmp_path / "ada.toml"
    if text is not None:
        file.write_text(text)
    with pytest.raises(InvalidRequestError, match=reason):
        config.resolve(None, None, None, {"STATEHOUSE_CREDENTIALS": str(file)})


def test_old_ca_is_not_retired_on_the_word_of_a_node_without_a_leader(secure, monkeypatch):
    secure("init", "n1=10.0.0.1")
    secure("new-ca")
    joining = SimpleNamespace(name="n4", leader_name="", members=())
    monkeypatch.setattr(Cluster, "status", lambda _: joining)
    secure("new-ca", "--finish", fails="n4 knows no leader")
    assert Authority(Path("secure"), datetime.now(UTC), 90).is_replacing


def test_init_reports_the_real_cause_of_a_failed_rename(secure, monkeypatch):
    def fail(path, _target):
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    monkeypatch.setattr(Path, "rename", fail)
    secure("init", "n1=10.0.0.1", fails=os.strerror(errno.EIO))
