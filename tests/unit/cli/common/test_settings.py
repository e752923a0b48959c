"""Points in history, and global options after the subcommand."""

from datetime import UTC, datetime, timedelta

import click
import pytest
from statehouse.cli.common.settings import point
from statehouse.cli.main import COMMANDS, cli

from statehouse import InvalidRequestError


@pytest.mark.parametrize(
    ("text", "seconds"), [("1h ago", 3600), ("1h 30m ago", 5400), ("1.5 days ago", 129_600)]
)
def test_age_is_relative_to_now(text, seconds):
    before = datetime.now(UTC)
    assert before <= point(text) + timedelta(seconds=seconds) <= datetime.now(UTC)


def test_date_and_naive_time_are_local():
    assert point("2031-05-01").timestamp() == datetime(2031, 5, 1).timestamp()
    assert point("2031-05-01 12:30").timestamp() == datetime(2031, 5, 1, 12, 30).timestamp()


@pytest.mark.parametrize("text", ["", "1 month ago", "5 ago", "999999999999w ago"])
def test_invalid_point_is_a_usage_error(text):
    with pytest.raises(click.BadParameter):
        point(text)


def test_labels_and_ages_cannot_be_confused(client, ctl):
    client.put("a", "k", 1)
    assert point("1h") == "1h"
    assert "before" in ctl("get", "a", "k", "--at", "9 weeks ago").err
    with pytest.raises(InvalidRequestError, match="looks like a time"):
        client.labels.set("a", "1h ago")


def test_connection_option_after_the_subcommand_takes_precedence(server, ctl):
    arguments = ("cluster", "status", "--url", server.url, "--timeout", 60)
    assert ctl("--url", "localhost:1", "--timeout", 0.001, *arguments).code == 0
    assert "missing.toml" in ctl("health", "--credentials", "missing.toml").err


@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - {"cert", "demo"}))
def test_every_command_accepts_each_connection_option_once(name):
    command = cli.get_command(None, name)
    for leaf in getattr(command, "commands", {name: command}).values():
        options = [option for parameter in leaf.params for option in parameter.opts]
        assert [options.count(flag) for flag in ("--url", "--credentials", "--timeout")] == [1] * 3


@pytest.mark.parametrize("is_created", [False, True])
@pytest.mark.parametrize(
    "command",
    [
        "backup night.backup",
        "verify",
        "forget user_id=ada --yes --reason request",
        "erasures log",
        "get a k",
        "dump a",
        "delete a k",
        "retention list",
        "cluster status",
    ],
)
def test_a_directory_without_a_database_is_refused(ctl, tmp_path, monkeypatch, command, is_created):
    monkeypatch.chdir(tmp_path)
    directory = tmp_path.resolve() / "agent-data"
    if is_created:
        directory.mkdir()
    result = ctl("--url", "./agent-data", *command.split())
    assert (result.code, f"there is no database in {directory};" in result.err) == (1, True)
    assert list(tmp_path.resolve().rglob("*")) == ([directory] if is_created else [])


@pytest.mark.parametrize("command", ["put a k 1", "create a k 1", "append a k 1", "increment a k"])
def test_a_command_that_adds_data_creates_the_database(ctl, tmp_path, command):
    url = tmp_path / "agent-data"
    assert ctl("--url", url, *command.split()).code == 0
    assert ctl("--url", url, "agents").lines == ["a"]


def test_load_creates_the_database(ctl, client, tmp_path):
    client.put("a", "k", 1)
    url, dump = tmp_path / "agent-data", ctl("dump", "a").out
    assert ctl("--url", url, "load", "a", "-", stdin=dump).code == 0
    assert ctl("--url", url, "agents").lines == ["a"]
    assert ctl("--url", url, "cluster", "status", "--load").code == 0
