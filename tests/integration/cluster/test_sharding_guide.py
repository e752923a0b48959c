"""docs/sharding.md moves a namespace with its history, and leaves no value on the wrong cluster."""

import os
from pathlib import Path

import pytest

from statehouse import Statehouse
from tests.helpers import markdown
from tests.helpers.machines import Machines
from tests.helpers.markers import read_files

pytestmark = pytest.mark.slow

PAGE = Path(__file__).resolve().parents[3] / "docs/sharding.md"


def populate(url, namespace):
    """Write to an agent, its fork and a removed agent; return the random values."""
    values = [os.urandom(24).hex() for _ in range(3)]
    with Statehouse(url, namespace) as client:
        client.put("support", "notes", values[0])
        client.labels.set("support", "start")
        client.fork("support", "draft")
        client.put("draft", "reply", values[1])
        client.put("former", "notes", values[2])
        client.remove_agent("former")
    return values


def history(url, namespace):
    with Statehouse(url, namespace) as client:
        return list(client.replay(with_proof=True))


def on_disk(directory, values):
    """Return the values found on disk. Matches substrings, because files are compressed."""
    content = read_files(directory)
    return [
        value
        for value in values
        if any(value[offset : offset + 16].encode() in content for offset in (0, 16, 32))
    ]


@pytest.fixture
def machines(tmp_path):
    machines = Machines(tmp_path)
    machines.run(f"statehoused --data data --listen {machines.nodes[0].client_address}")
    yield machines
    machines.kill(*machines.pids())


def run(machines, snippets):
    options = {"environment": machines.environment, "replacements": machines.replacements}
    markdown.run(snippets, directory=machines.directory, **options)


def python(code):
    return markdown.Snippet("test", 1, "python", code)


def test_namespace_moves_with_its_history(machines, tmp_path):
    old, new = (node.client_address for node in machines.nodes[:2])
    acme, globex = populate(old, "acme"), populate(old, "globex")
    acme_history, globex_history = history(old, "acme"), history(old, "globex")
    snippets = markdown.snippets(PAGE.name, PAGE.read_text())
    runnable = [snippet for snippet in snippets if snippet.runs and not snippet.not_run]
    routing, full_backup, restore, check, *rest = runnable
    late_write = python('with connect("globex") as globex: globex.put("support", "late", 1)')
    run(machines, [routing, full_backup, late_write, restore, check, *rest])

    assert history(old, "acme")[: len(acme_history)] == acme_history
    assert history(new, "globex")[: len(globex_history)] == globex_history
    assert on_disk(tmp_path / "data", acme + globex) == acme
    assert on_disk(tmp_path / "globex-data", acme + globex) == globex
    with Statehouse(new, "globex") as client:
        assert client.get("support", "late") == 1
        assert client.get("draft", "notes") == client.get("support", "notes", at="start")
        assert client.get("draft", "notes") == globex[0]
        assert client.with_options(namespace="acme").list_agents() == []
        assert list(client.integrity.verify())[-1].ok
    # Step 4 notices any event that only one of the clusters has.
    with pytest.raises(markdown.PageFailure, match="AssertionError"):
        run(machines, [python("from statehouse import Statehouse"), check])
