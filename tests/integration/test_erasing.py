"""An erased value is in no file of any node, also of one that was away."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from statehouse.testing import LocalCluster, Server

from statehouse import ConflictError, InvalidRequestError, MergeConflictError, NotFoundError
from tests.helpers import markdown
from tests.helpers.machines import section
from tests.helpers.shell import Shell
from tests.helpers.waiting import eventually


def test_the_page_for_operators_works_as_it_stands(cluster, tmp_path, agent_id, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", agent_id)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    snippets = section("Somebody asks to be forgotten")
    assert markdown.run(snippets, folder=tmp_path, environment=os.environ, replacements={})


def test_a_mistyped_name_is_not_taken_for_erased(agent_id):
    with Server() as server, server.client() as client:
        client.put(agent_id, "customer/7", "Ada")
        for agent, key in ((agent_id, "custmer/7"), (f"{agent_id}-other", "customer/7")):
            with pytest.raises(NotFoundError, match="nothing was erased"):
                client.erase(agent, key=key, reason="request 4711")
            with pytest.raises(NotFoundError, match="nothing was erased"):
                client.erase(agent, prefix=key[:-1], reason="request 4711")
        with pytest.raises(InvalidRequestError, match="before is -1"):
            client.erase(agent_id, key="customer/7", before=-1)
        for scope in ({"key": "customer/7"}, {"prefix": "customer/"}) * 2:
            assert client.erase(agent_id, **scope, reason="request 4711").waiting == ()


@pytest.mark.parametrize("agent", ["person", "copy"])
@pytest.mark.parametrize("is_restore", [True, False])
def test_nothing_is_brought_back_that_is_erased_meanwhile(is_restore, agent, monkeypatch):
    """Neither by who wrote it, nor by a fork that inherits it."""
    with Server() as server, server.client() as client, server.client() as other:
        client.put("person", "name", "Ada")
        client.put("person", "size", 180)
        seen = client.fork("person", "copy").forked_at
        with client.begin_transaction() as tx:
            tx.delete(agent, "name")
        deleted = tx.commit_ts
        read = client.get_many

        def erased_behind_it(*arguments, **options):
            found = read(*arguments, **options)
            other.erase("person", key="name", reason="she asked for it", wait_s=0)
            return found

        monkeypatch.setattr(client, "get_many", erased_behind_it)
        with pytest.raises(ConflictError):
            client.restore(agent, at=seen) if is_restore else client.revert(agent, deleted)
        assert other.get(agent, "name") is None


def test_no_merge_brings_back_what_the_target_erased_unless_told_to():
    with Server() as server, server.client() as client:
        client.put("ours", "customer", {"name": "Ada"})
        client.fork("ours", "theirs")
        client.put("theirs", "customer", {"name": "Ada", "seen": True})
        client.put("theirs", "new", 1)
        client.erase("ours", key="customer")
        with pytest.raises(MergeConflictError, match="customer"):
            client.merge("theirs", "ours")
        merge = client.merge("theirs", "ours", choose="target")
        assert [one.key for one in merge.written] == ["new"]


@pytest.mark.parametrize("wait_s", [0, 30])
def test_no_merge_brings_over_what_is_erased_meanwhile(wait_s):
    with Server() as server, server.client() as client, server.client() as other:
        client.put("ours", "plan", 0)
        client.fork("ours", "theirs")
        client.put("theirs", "name", "Ada")
        client.put("theirs", "plan", 1)
        client.put("ours", "plan", 2)

        def decide(key, base, ours, theirs):
            if other.get("theirs", "name"):
                other.erase("theirs", key="name", reason="request 4711", wait_s=wait_s)
            return ours + theirs

        merged = client.merge("theirs", "ours", resolve=decide)
        assert [one.key for one in merged.written] == ["plan"]
        assert other.list_keys("ours") == ["plan"]


def files_with(cluster, secret):
    """The files of all nodes that hold these bytes."""
    found = []
    for path in cluster.folder.rglob("*"):
        try:
            if path.is_file() and secret in path.read_bytes():
                found.append(str(path.relative_to(cluster.folder)))
        except FileNotFoundError:
            continue
    return found


def test_no_disk_holds_an_erased_value_even_if_its_node_was_away(tmp_path, caplog):
    caplog.set_level("INFO", "statehouse")
    secret = os.urandom(32)
    with LocalCluster(tmp_path) as cluster, cluster.client() as client:
        client.put("person", "name", secret)
        client.put("person", "size", 180)
        client.fork("person", "copy")
        eventually(lambda: len({name[:2] for name in files_with(cluster, secret)}) == 3)
        cluster.stop_node(3)
        erased = client.erase("person", key="name", reason="she asked for it", wait_s=0)
        assert "n3" in erased.waiting
        assert f"commit_ts {erased.commit_ts}; waiting for the disks of" in caplog.text
        ended = Shell(cluster)("erase", "person", "--key", "name", "--reason", "r", "--wait", "0.1")
        assert ended.returncode == 1
        assert "; waiting for the disks of n1, n2, n3" in ended.stderr
        cluster.restart(3)

        again = client.erase("person", key="name", reason="is it gone?", wait_s=60)
        assert again.waiting == ()
        assert files_with(cluster, secret) == []
        assert client.list_keys("person") == client.list_keys("copy") == ["size"]
        assert client.get_state("person", "name", at=1).erased
        event = next(iter(client.replay("person", erased.commit_ts)))
        assert event.metadata.reason == "she asked for it"
        for node in cluster.nodes:
            assert list(client.verify(address=node.client_address))[-1].ok
