"""An erased value remains in no file of any node, including nodes that were offline."""

import os
from base64 import b64encode
from contextlib import suppress

import pytest
from statehouse._client.calls import reads
from statehouse.errors import MergeConflictError
from statehouse.integrations.chat import Chat
from statehouse.limits import PART_BYTES_MAX
from statehouse.models import Attached
from statehouse.testing import LocalCluster, Server

from statehouse import ConflictError, InvalidRequestError, NotFoundError
from tests.helpers import markdown
from tests.helpers.machines import section
from tests.helpers.markers import random_letters
from tests.helpers.shell import Shell
from tests.helpers.waiting import eventually
from tests.oracle.combined_checks import texts_in_files


@pytest.mark.usefixtures("commands")
def test_erasure_guide(cluster, tmp_path, agent_id, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", agent_id)
    snippets = section("Erasing personal data (GDPR)")
    assert markdown.run(snippets, directory=tmp_path, environment=os.environ, replacements={})


def test_mistyped_name_is_not_reported_as_erased(agent_id):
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
@pytest.mark.parametrize("is_rollback", [True, False])
def test_rollback_and_revert_do_not_resurrect_a_concurrently_erased_value(
    is_rollback, agent, monkeypatch
):
    """Applies to the agent that wrote the value and to a fork that inherits it."""
    with Server() as server, server.client() as client, server.client() as other:
        client.put("person", "name", "Ada")
        client.put("person", "size", 180)
        fork_ts = client.fork("person", "copy").forked_at
        with client.begin_transaction() as tx:
            tx.delete(agent, "name")
        delete_ts = tx.commit_ts
        read = reads.get_many

        async def read_then_erase(*arguments):
            records = await read(*arguments)
            other.erase("person", key="name", reason="she asked for it", timeout=0)
            return records

        monkeypatch.setattr(reads, "get_many", read_then_erase)
        with pytest.raises(ConflictError):
            client.rollback(agent, at=fork_ts) if is_rollback else client.revert(agent, delete_ts)
        assert other.get(agent, "name") is None


def test_merge_treats_a_key_erased_in_the_target_as_a_conflict():
    with Server() as server, server.client() as client:
        client.put("ours", "customer", {"name": "Ada"})
        client.fork("ours", "theirs")
        client.put("theirs", "customer", {"name": "Ada", "seen": True})
        client.put("theirs", "new", 1)
        client.erase("ours", key="customer")
        with pytest.raises(MergeConflictError, match="customer"):
            client.merge("theirs", "ours")
        merge = client.merge("theirs", "ours", strategy="target")
        assert [change.key for change in merge.written] == ["new"]


@pytest.mark.parametrize("timeout", [0, 30])
def test_merge_does_not_copy_a_concurrently_erased_value(timeout):
    with Server() as server, server.client() as client, server.client() as other:
        client.put("ours", "plan", 0)
        client.fork("ours", "theirs")
        client.put("theirs", "name", "Ada")
        client.put("theirs", "plan", 1)
        client.put("ours", "plan", 2)

        def decide(key, base, ours, theirs):
            if other.get("theirs", "name"):
                other.erase("theirs", key="name", reason="request 4711", timeout=timeout)
            return ours + theirs

        merged = client.merge("theirs", "ours", resolve=decide)
        assert [change.key for change in merged.written] == ["plan"]
        assert other.list_keys("ours") == ["plan"]


def files_with(cluster, secret):
    """Return the files of all nodes that contain these bytes."""
    paths = []
    for path in cluster.directory.rglob("*"):
        try:
            if path.is_file() and secret in path.read_bytes():
                paths.append(str(path.relative_to(cluster.directory)))
        except FileNotFoundError:
            continue
    return paths


def test_erased_value_is_removed_from_every_disk_including_an_offline_node(tmp_path, caplog):
    caplog.set_level("INFO", "statehouse")
    secret = os.urandom(32)
    with LocalCluster(tmp_path) as cluster, cluster.client() as client:
        client.put("person", "name", secret)
        client.put("person", "size", 180)
        client.fork("person", "copy")
        eventually(lambda: len({name[:2] for name in files_with(cluster, secret)}) == 3)
        cluster.stop_node(3)
        erased = client.erase("person", key="name", reason="she asked for it", timeout=0)
        assert "n3" in erased.waiting
        assert f"commit {erased.commit_ts}; waiting for the disks of" in caplog.text
        result = Shell(cluster)(
            "erase", "person", "--key", "name", "--reason", "r", "--wait", "0.1"
        )
        assert result.returncode == 1
        assert "; waiting for the disks of n1, n2, n3" in result.stderr
        cluster.restart(3)

        second = client.erase("person", key="name", reason="is it gone?", timeout=60)
        assert second.waiting == ()
        assert files_with(cluster, secret) == []
        assert client.list_keys("person") == client.list_keys("copy") == ["size"]
        assert client.get_state("person", "name", at=1).erased
        event = next(iter(client.replay("person", erased.commit_ts)))
        assert event.metadata.reason == "she asked for it"
        for node in cluster.nodes:
            assert list(client.integrity.verify(address=node.client_address))[-1].ok


def test_the_extracted_text_of_an_erased_thread_leaves_every_node(tmp_path):
    secret, kept = random_letters().upper(), random_letters().upper()

    def nodes_with_folded(text):
        return {node.name for node in cluster.nodes if texts_in_files(node.data, {text.lower()})}

    with LocalCluster(tmp_path) as cluster, cluster.client(timeout=60) as client:
        Chat("bob", client).append({"role": "user", "content": kept})
        Chat("ada", client).append({"role": "user", "content": secret})
        client.fork("chat/ada", "chat/copy")
        eventually(lambda: len(nodes_with_folded(secret) & nodes_with_folded(kept)) == 3)
        cluster.stop_node(3)
        client.erase("chat/ada", everything=True, timeout=0)
        cluster.restart(3)

        assert client.erase("chat/ada", everything=True, timeout=120).waiting == ()
        assert texts_in_files(cluster.directory, {secret, secret.lower()}) == set()
        assert nodes_with_folded(kept) >= {"n1", "n2"}


def test_no_file_of_any_node_holds_an_erased_value_part_vector_or_attribute(tmp_path):
    kinds = ("value", "first part", "last part", "vector", "attached vector", "attribute")
    texts = {kind: b64encode(os.urandom(96)) for kind in kinds}
    large = texts["first part"] + bytes(PART_BYTES_MAX) + texts["last part"]

    def found(pattern):
        """Return (node, kind) pairs. Compression may change a few bytes of a random text."""
        pairs = set()
        for path in cluster.directory.rglob(pattern):
            with suppress(FileNotFoundError, IsADirectoryError):
                node, data = path.relative_to(cluster.directory).parts[0], path.read_bytes()
                data = data.rstrip(b"\0")
                for kind, text in texts.items():
                    if any(text[start : start + 16] in data for start in range(0, 128, 32)):
                        pairs.add((node, kind))
        return pairs

    with LocalCluster(tmp_path) as cluster, cluster.client(timeout=60) as client:
        with client.begin_transaction(idempotency_key="signup") as tx:
            tx.put("person", "name", Attached(texts["value"].decode(), texts["vector"]), ttl=3600)
            tx.put("person", "photo", large)
            tx.set_attributes("person", {"user_id": texts["attribute"].decode()})
        client.fork("person", "copy")
        client.tooling.attach(
            "person", [(client.get_state("person", "photo"), texts["attached vector"])]
        )
        client.touch("person", "name")
        client.put("other", "kept", large[128:-128] + b"!")

        # An unrelated erasure moves everything into compressed table files.
        client.put("other", "k", 1)
        assert client.erase("other", key="k", timeout=120).waiting == ()
        assert found("*.sst") == {(node, kind) for node in ("n1", "n2", "n3") for kind in kinds}
        # These copies are in the journal and the write-ahead log.
        client.put("person", "photo", Attached(large, texts["vector"] + texts["value"]))
        with client.begin_transaction() as tx:
            tx.update_attributes("person", add={"tag": "new"})

        assert client.erase("person", everything=True, timeout=120).waiting == ()
        assert found("*") == set()
        assert list(client.find_agents()) == []
        assert client.get("other", "kept") == bytes(PART_BYTES_MAX) + b"!"
        for node in cluster.nodes:
            assert list(client.integrity.verify(address=node.client_address))[-1].ok
