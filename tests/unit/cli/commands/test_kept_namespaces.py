"""`verify --keep`. tests/integration/access/test_witnessing.py uses it against a forger."""

import json
from pathlib import Path

import msgspec
import pytest
from statehouse._client.algorithms.verify import Link, body_of
from statehouse.cli.commands.kept_namespaces import KeptNamespaces
from statehouse.cli.commands.witness import Witness, locked_witness

from tests.fixtures import directories

path = directories.witness_file


@pytest.fixture
def verify(ctl, path):
    return lambda *options: ctl("verify", "--witness", path, *options)


def files(path):
    return path.read_bytes(), Path(f"{path}.kept").read_bytes()


def test_a_namespace_is_remembered_and_each_erasure_is_listed_once(client, verify):
    name = client.namespace
    client.put("loan", "card", 1)
    assert verify("--new-witness").code == 0
    started = verify("--keep", name, "--new-witness").lines[-1]
    assert started == f"keeping {name} from now on: 1 commit, 0 new erasures"
    client.erase("loan", key="card", reason="asked\nlogin=grace")
    summary, erasure = verify().lines[-2:]
    assert summary == f"kept {name}: 2 commits, no witnessed one lost, 1 new erasure"
    assert erasure.startswith(f"  commit={client.head().commit_ts}  agent=loan  asked")
    (kept,) = json.loads(verify("-o", "json").out)["witness"]["kept"]
    assert kept == {"namespace": name, "commits": 2, "created": False, "erasures": []}


def test_a_forger_cannot_hide_an_erasure_or_a_rule_behind_another_operation(path):
    names = [
        ("chats", "other", "\0erased"),
        ("loans", "loan", "note"),
        ("loans", "loan", "\0erased"),
        ("loans", "\0rules", "rule"),
    ]
    operations = [(*name, 1, 1, bytes(32)) for name in names]
    fields = 1, 50, "", b"", 0, ("", "", "", "", [], []), [], operations
    with locked_witness(path, may_create=True) as witness:
        tally = KeptNamespaces(witness, ["loans"], may_create=True).new_tally()
    tally.add(Link(1, 1, bytes(32), False), body_of(b"\x02" + msgspec.msgpack.encode(fields)))
    count = tally.counts["loans"]
    assert [erasure.agent_id for erasure in count.erasures] == ["loan"]
    assert (count.commits, count.has_had_rule) == (1, True)


def test_a_namespace_without_commits_is_refused(client, verify, path):
    client.put("loan", "card", 1)
    result = verify("--keep", client.namespace, "--keep", "laons", "--new-witness")
    assert (result.code, path.read_bytes(), Path(f"{path}.kept").exists()) == (1, b"", False)
    assert "'laons' has no commits" in result.err


def test_keep_needs_a_witness_and_a_cluster(ctl, verify):
    assert ctl("verify", "--keep", "loans").code == 2
    assert verify("--keep", "loans", "--file", __file__).code == 2


def test_only_a_rule_that_trims_fails_and_only_until_it_is_deleted(client, verify, path):
    client.put("loan", "card", 1)
    client.retention.set()
    assert verify("--keep", client.namespace, "--new-witness").code == 0
    saved = files(path)
    client.retention.set(agents="loan", versions=3)
    result = verify()
    assert (result.code, files(path)) == (1, saved)
    assert "has a retention rule that keeps only the last 3" in result.err
    client.retention.delete(agents="loan")
    assert verify().code == 0


@pytest.mark.parametrize("step", [(KeptNamespaces, "save"), (Witness, "append")], ids=["1", "2"])
def test_a_run_that_dies_between_its_writes_loses_nothing(client, verify, path, monkeypatch, step):
    def die(*_):
        raise OSError("killed")

    def check():
        start = () if Path(f"{path}.kept").exists() else ("--new-witness",)
        return verify("--keep", client.namespace, *start)

    for _ in ("the first run", "a later one"):
        client.put("loan", "card", 1)
        client.erase("loan", key="card")
        with monkeypatch.context() as patch:
            patch.setattr(*step, die)
            assert check().code == 1
        assert check().lines[-2].endswith("1 new erasure")


def test_a_lost_witness_and_a_damaged_second_file_fail(client, verify, path):
    client.put("loan", "card", 1)
    verify("--keep", client.namespace, "--new-witness")
    hashes, counts = files(path)
    path.unlink()
    for options in ((), (), ("--new-witness",)):
        assert "is missing or empty" in verify(*options).err
    path.write_bytes(hashes)
    Path(f"{path}.kept").unlink()
    assert "witness.kept is missing or empty" in verify("--keep", client.namespace).err
    for damaged in (b"", counts[:-5], b"{}"):
        Path(f"{path}.kept").write_bytes(damaged)
        result = verify()
        assert (result.code, files(path)) == (1, (hashes, damaged))
        assert "is damaged" in result.err
