"""An erasing delete leaves the files alone, until somebody needs its words to be gone."""

import secrets
import tarfile
from contextlib import suppress

import pytest
from click.testing import CliRunner
from statehouse.cli.main import cli
from statehouse.integrations.chat import Chat

from statehouse import Statehouse, forgetting
from tests.fixtures import nodes
from tests.helpers.waiting import TIMEOUT_S, eventually

cluster = nodes.cluster_of_one


@pytest.fixture
def client(cluster):
    with cluster.client(timeout=TIMEOUT_S) as client:
        yield client


def is_in(directory, words):
    for path in directory.rglob("*"):
        with suppress(OSError):
            if words.encode() in path.read_bytes():
                return True
    return False


def delete_a_chat(client):
    """Return the erased words. They are random, so that no compression hides them."""
    words = secrets.token_urlsafe(18)
    chat = Chat(secrets.token_hex(4), client, metadata={"user_id": "ada"}, erase_on_delete=True)
    chat.append({"role": "user", "content": words})
    assert any(page.matches for page in client.find_text([words], history=True))
    chat.delete()
    assert not any(page.matches for page in client.find_text([words], history=True))
    return words


def test_forget_starts_the_purge_although_it_erases_nothing(cluster, client):
    words = delete_a_chat(client)
    assert is_in(cluster.node(1).data, words)
    forgetting.forget(client, metadata={"user_id": "ada"}, check=[words], reason="r", timeout=60)
    assert not is_in(cluster.node(1).data, words)


def test_another_erasure_takes_the_purge_with_it(cluster, client):
    words = delete_a_chat(client)
    client.put("other", "key", 1)
    assert not client.erase("other", key="key", timeout=60).waiting
    assert not is_in(cluster.node(1).data, words)


def test_a_backup_has_none_of_the_words(cluster, client, tmp_path):
    words, kept = delete_a_chat(client), secrets.token_urlsafe(18)
    client.put("other", "kept", kept)
    address = client.cluster.status().members[0].client_address
    result = CliRunner().invoke(cli, ["--url", address, "backup", str(tmp_path / "backup.tar")])
    assert result.exit_code == 0, result.output
    with tarfile.open(tmp_path / "backup.tar") as archive:
        files = [archive.extractfile(file).read() for file in archive if file.isfile()]
    assert any(kept.encode() in data for data in files)
    assert not any(words.encode() in data for data in files)


def test_a_node_that_was_killed_purges_when_it_starts(cluster, client):
    words = delete_a_chat(client)
    cluster.kill(1)
    assert is_in(cluster.node(1).data, words)
    cluster.restart(1)
    eventually(lambda: not is_in(cluster.node(1).data, words))


def test_closing_an_embedded_directory_purges(tmp_path):
    with Statehouse(str(tmp_path / "data")) as client:
        words = delete_a_chat(client)
        assert is_in(tmp_path, words)
    assert not is_in(tmp_path, words)
