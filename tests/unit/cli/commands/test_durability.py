"""Commands sync the files they write, and their directory, before they report success."""

import fcntl
import os
import sys

import pytest
from statehouse.cli.common import output


@pytest.fixture
def synced(monkeypatch):
    """The inodes that were synced, in order."""
    inodes = []

    def record(descriptor):
        inodes.append(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    return inodes


@pytest.mark.parametrize(
    ("command", "written"),
    [
        ("dump a -o state.json", "state.json"),
        ("token create ada --file ada.toml", "ada.toml"),
        ("cert user ada", "certs/ada.toml"),
    ],
)
def test_file_is_synced_before_its_directory(
    ctl, client, synced, tmp_path, monkeypatch, command, written
):
    monkeypatch.chdir(tmp_path)
    # The shared node has no TLS and no users.
    monkeypatch.setattr(type(client.auth), "export_credentials", lambda _, token, *__: token)
    monkeypatch.setattr(type(client.auth), "create_token", lambda *_, **__: "sh_id_secret")
    ctl("put", "a", "k", "1")
    ctl("cert", "init", "n1=10.0.0.1")
    assert ctl(*command.split()).code == 0
    file = tmp_path / written
    assert synced[-2:] == [file.stat().st_ino, file.parent.stat().st_ino]


def test_redirected_output_is_synced(synced, tmp_path, monkeypatch):
    with (tmp_path / "out").open("w") as file, monkeypatch.context() as patched:
        patched.setattr(sys, "stdout", file)
        output.sync_stdout()
    assert synced == [(tmp_path / "out").stat().st_ino]
