"""A client that is newer than a node says so once."""

import sys

import pytest
from statehouse._client.transport import node_version

from tests.helpers import forking


@pytest.fixture(autouse=True)
def client_version(monkeypatch):
    monkeypatch.setattr(node_version, "__version__", "1.10.2")
    monkeypatch.setattr(node_version, "_reported_versions", set())


def test_an_older_leader_is_reported_once(connect, fake, caplog):
    fake.nodes[2].version = "1.9.0"
    fake.elect(fake.nodes[2])
    for number in (1, 2):
        with connect(fake.nodes[0].address) as client:
            assert client.put("a", "k", number) == number
    (warning,) = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert "n3 runs Statehouse 1.9.0, which is older than this client (1.10.2)" in warning


@pytest.mark.parametrize("version", ["1.10.2", "1.10.0", "1.10.0.dev0", "1.11.0", "2.0.0", ""])
def test_other_versions_are_not_reported(version, caplog):
    node_version.warn_if_older("n1", version)
    assert caplog.messages == []


def test_the_command_line_warns_on_standard_error(fake):
    for node in fake.nodes:
        node.version = "0.6.0"
    command = [sys.executable, "-P", "-m", "statehouse.cli", "--url", fake.url, "keys", "a"]
    result = forking.run(command, capture_output=True, text=True)
    assert result.stderr.count("older than this client") == 1
    assert "older" not in result.stdout
