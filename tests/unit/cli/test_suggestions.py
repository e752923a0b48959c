"""A suggested command, pasted into a shell, acts on what its message is about."""

import ast
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import statehouse_server
from statehouse._shared.suggestions import Target

import statehouse

NAMES = ["audit log", "it's", "$HOME `id`", "-x", "~", "a\nb\x1b[2J", "Zoë\u200b"]


def words_of(line):
    """Return the arguments that bash passes on."""
    script = f"statehousectl() {{ printf '%s\\0' \"$@\"; }}; {line}"
    return subprocess.check_output(["bash", "-c", script]).decode().split("\0")[:-1]


@pytest.mark.parametrize("name", NAMES)
def test_names_reach_the_command_unchanged(ctl, client, name):
    namespace = name.replace("\n", "").replace("\x1b", "")
    client.with_options(namespace=namespace).put("scout", namespace, "mine")
    line = Target(namespace=namespace).command("get", "scout", namespace, options=["-o", "json"])
    assert "mine" in ctl(*words_of(line)).out
    line = Target().command("get", name)
    assert line.isprintable()
    assert words_of(line)[-1] == name


def test_cursor_is_deleted_in_its_own_cluster_and_namespace(ctl, client, server, monkeypatch):
    staging = client.with_options(namespace=client.namespace + "-staging")
    monkeypatch.setenv("STATEHOUSE_URL", "127.0.0.1:1")
    for each in (client, staging):
        for number in range(4):
            each.put("orders", "latest", number)
        scope = ["--url", server.url, "--namespace", each.namespace]
        watch = ["watch", "orders", *scope, "--subscribe", "audit log", "--after", 0, "--limit", 2]
        assert ctl(*watch).code == 0
    suggestion = re.search("statehousectl .*", ctl(*watch).err)[0]
    assert ctl(*words_of(suggestion)).code == 0
    assert (len(client.cursors.list()), len(staging.cursors.list())) == (1, 0)


def test_default_namespace_is_named_if_the_environment_has_another(client, monkeypatch):
    assert "--namespace default" in Target(namespace="default").command("threads")
    monkeypatch.delenv("STATEHOUSE_NAMESPACE")
    assert Target(namespace="default").command("threads") == "statehousectl threads"


def test_client_suggests_the_url_that_it_was_given(client, server, monkeypatch):
    monkeypatch.delenv("STATEHOUSE_URL")
    words = shlex.split(client.with_options(namespace="shop").tooling.target.command("threads"))
    assert words == ["statehousectl", "--url", server.url, "--namespace", "shop", "threads"]


def test_no_message_puts_a_value_into_a_command_by_itself():
    found = []
    packages = [Path(package.__file__).parent for package in (statehouse, statehouse_server)]
    for path in [path for package in packages for path in package.rglob("*.py")]:
        text = path.read_text("utf-8")
        if "statehousectl " in text:
            formatted = [n for n in ast.walk(ast.parse(text)) if isinstance(n, ast.JoinedStr)]
            pattern = r"statehousectl [a-z][^`{;.]*\{"
            found += [path.name for node in formatted if re.search(pattern, ast.unparse(node))]
    assert found == []
