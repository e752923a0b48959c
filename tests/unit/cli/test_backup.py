"""A backup goes on after breaks, with the tables it has, and asks the node that it began with."""

from __future__ import annotations

import errno
import fcntl
import json
import os
from dataclasses import dataclass, field
from hashlib import sha256
from types import SimpleNamespace

import pytest
from statehouse._backup_format import FEATURE_LEVEL, Reader, Writer
from statehouse.cli import copying, settings
from statehouse.errors import UnavailableError
from statehouse.models.cluster import StateCopy, StateFile

from tests.unit.cli.fake_client import FakeClient

PIECE = 4


def fingerprint(content):
    return sha256(content).digest()


@dataclass
class Nodes:
    """The tables of each node, by its address; `breaks` says after how many pieces copies end."""

    tables: dict[str, list[bytes]] = field(default_factory=dict)
    breaks: list[int] = field(default_factory=list)
    asked: list[tuple[str, int]] = field(default_factory=list)
    copied_ts: dict[str, int] = field(default_factory=dict)
    """Where copies end that do not agree with their node's status."""
    cluster_id: str = "c-1"
    level: int = 3


@pytest.fixture
def nodes(fake, monkeypatch):
    made = Nodes({member.client_address: [b"one table", b"another"] for member in fake.members})

    class Client(FakeClient):
        def stream_backup(self, address, known=()):
            made.asked.append((address, len(known)))
            tables = made.tables[address]
            files = [StateFile(f"{n}.sst", len(t), fingerprint(t)) for n, t in enumerate(tables)]
            files.append(StateFile("CURRENT", 3, b""))
            uuid = next(m.node_uuid for m in fake.members if m.client_address == address)
            last = made.copied_ts.get(address, fake.past.lagging.get(address, 7))
            yield StateCopy(made.cluster_id, "n", uuid, last, 1, b"h", 4, tuple(files), made.level)
            contents = [table for table in tables if fingerprint(table) not in known] + [b"MAN"]
            left = made.breaks.pop(0) if made.breaks else 99
            for content in contents:
                for start in range(0, len(content), PIECE):
                    if not left:
                        raise UnavailableError("the connection broke")
                    left -= 1
                    yield content[start : start + PIECE]

    monkeypatch.setattr(settings, "open_client", lambda *where: Client(fake, *where[:2]))
    monkeypatch.setattr(copying, "_PAUSE_S", 0.0)
    monkeypatch.setattr(copying, "_CATCH_UP_S", 0.0)
    return made


def contents(path):
    with Reader(path) as reader:
        return [b"".join(reader.read(file)) for file in reader.manifest.files]


def test_it_asks_a_follower_and_goes_on_after_a_break(ctl, nodes, tmp_path):
    nodes.breaks = [4]
    done = ctl("backup", str(tmp_path / "a"))
    assert done.code == 0, done.err
    assert "the connection broke" in done.err
    assert contents(tmp_path / "a") == [b"one table", b"another", b"MAN"]
    assert nodes.asked == [("127.0.0.1:50052", 0), ("127.0.0.1:50052", 1)]
    assert [path.name for path in tmp_path.iterdir()] == ["a"]


def test_another_node_serves_when_the_first_is_gone(ctl, nodes, fake, tmp_path):
    nodes.breaks = [0]
    nodes.tables["127.0.0.1:50053"] = [b"its own"]
    gone = {"127.0.0.1:50052"}
    fake.silent = gone
    assert ctl("backup", str(tmp_path / "a"), "--node", "n3").code == 0
    assert contents(tmp_path / "a") == [b"its own", b"MAN"]


def test_a_command_that_was_ended_goes_on_when_it_is_given_again(ctl, nodes, tmp_path):
    nodes.breaks = [4] + 100_000 * [0]
    given_up = ctl("--timeout", "0.05", "backup", str(tmp_path / "a"))
    assert given_up.code == 1
    assert [path.name for path in tmp_path.iterdir()] == ["a.part"]
    nodes.breaks = []
    assert ctl("backup", str(tmp_path / "a")).code == 0
    assert nodes.asked[-1][1] == 1
    assert contents(tmp_path / "a") == [b"one table", b"another", b"MAN"]


@pytest.mark.usefixtures("nodes")
def test_a_mistyped_node_leaves_nothing(ctl, tmp_path):
    refused = ctl("backup", str(tmp_path / "a"), "--node", "n7")
    assert (refused.code, "n7 is no member" in refused.err) == (1, True)
    assert list(tmp_path.iterdir()) == []


def test_a_later_one_holds_only_new_tables(ctl, nodes, tmp_path):
    monday, tuesday = tmp_path / "monday", tmp_path / "tuesday"
    assert ctl("backup", "--node", "n3", str(monday)).code == 0
    nodes.tables["127.0.0.1:50053"].append(b"new")
    done = ctl("backup", "--since", str(monday), str(tuesday))
    assert "needs monday beside it" in done.out
    assert nodes.asked[-1] == ("127.0.0.1:50053", 2)
    assert contents(tuesday) == [b"one table", b"another", b"new", b"MAN"]
    assert ctl("backup", "verify", str(tuesday)).code == 0


def test_one_that_needs_a_missing_one_is_no_base_for_others(ctl, nodes, tmp_path):
    names = [tmp_path / day for day in ("monday", "tuesday", "wednesday")]
    ctl("backup", str(names[0]))
    ctl("backup", "--since", str(names[0]), str(names[1]))
    names[0].rename(tmp_path / "elsewhere")
    refused = ctl("backup", "--since", str(names[1]), str(names[2]))
    assert (refused.code, names[2].exists()) == (1, False)
    assert f"{names[0]} is missing: put it there" in refused.err


def test_one_of_a_later_release_is_not_called_whole(ctl, nodes, tmp_path):
    nodes.level = FEATURE_LEVEL + 1
    assert ctl("backup", str(tmp_path / "a")).code == 0
    done = ctl("backup", "verify", str(tmp_path / "a"))
    assert (done.code, done.out) == (1, "")
    assert f"this program knows {FEATURE_LEVEL} at most: it is too old" in done.err


def test_two_at_once_do_not_write_into_each_other(ctl, nodes, tmp_path):
    with (tmp_path / "a.part").open("wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        assert "another process writes" in ctl("backup", str(tmp_path / "a")).err
    assert (tmp_path / "a.part").read_bytes() == b""
    assert ctl("backup", str(tmp_path / "a")).code == 0


def test_a_disk_that_fills_meanwhile_costs_only_time(ctl, nodes, tmp_path, monkeypatch):
    def full(_writer, _data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(Writer, "write", full)
        refused = ctl("backup", str(tmp_path / "a"))
    assert (refused.code, refused.out) == (1, "")
    assert "a.part cannot be written: No space left on device; mend that" in refused.err
    assert ctl("backup", str(tmp_path / "a")).code == 0


def test_a_full_disk_is_told_before_it_is_filled(ctl, nodes, tmp_path, monkeypatch):
    full = SimpleNamespace(f_bavail=1, f_frsize=4)
    monkeypatch.setattr(os, "fstatvfs", lambda _: full)
    refused = ctl("backup", str(tmp_path / "a"))
    assert (refused.code, refused.out) == (1, "")
    assert "needs 19 more bytes, and its disk has 4 free" in refused.err


def test_mistakes_are_told_before_anything_is_written(ctl, nodes, tmp_path):
    monday, other = tmp_path / "monday", tmp_path / "other"
    ctl("backup", str(monday))
    before = monday.read_bytes()
    assert "later backups may need it" in ctl("backup", "--since", str(monday), str(monday)).err
    assert monday.read_bytes() == before
    other.mkdir()
    assert "to the same folder" in ctl("backup", "--since", str(monday), str(other / "a")).err
    assert "name a new file in it" in ctl("backup", str(other)).err
    assert "n9 is no member" in ctl("backup", "--node", "n9", str(tmp_path / "a")).err
    nodes.cluster_id = "c-2"
    refused = ctl("backup", "--since", str(monday), str(tmp_path / "b"))
    assert "is of cluster c-1, and this is cluster c-2" in refused.err


N1, N2, N3 = (f"127.0.0.1:{port}" for port in (50051, 50052, 50053))


@pytest.fixture
def seven_commits(ctl, nodes):
    for number in range(7):
        assert ctl("put", "a", "k", str(number)).code == 0


@pytest.mark.usefixtures("seven_commits")
def test_backup_skips_a_lagging_follower_even_if_it_has_the_base(ctl, nodes, fake, tmp_path):
    assert ctl("backup", "--node", "n2", str(tmp_path / "base")).code == 0
    fake.past.lagging[N2] = 6
    for name, options in (("full", []), ("incremental", ["--since", str(tmp_path / "base")])):
        done = ctl("backup", *options, str(tmp_path / name), "-o", "json")
        result = json.loads(done.out)
        assert (result["commit_ts"], result["stale"], nodes.asked[-1][0]) == (7, False, N3)


@pytest.mark.usefixtures("seven_commits")
@pytest.mark.parametrize("shown_in_status", [True, False])
def test_backup_of_a_named_lagging_node_fails(ctl, nodes, fake, tmp_path, shown_in_status):
    (fake.past.lagging if shown_in_status else nodes.copied_ts)[N2] = 6
    failed = ctl("--timeout", "0.01", "backup", "--node", "n2", str(tmp_path / "a"))
    assert (failed.code, list(tmp_path.iterdir())) == (1, [])
    assert "has only 6 of the 7 commits" in failed.err


@pytest.mark.usefixtures("seven_commits")
def test_backup_without_a_quorum_needs_the_flag_and_is_labelled(
    ctl, nodes, fake, tmp_path, monkeypatch
):
    def no_leader(_client):
        raise UnavailableError("no leader")

    monkeypatch.setattr(FakeClient, "head", no_leader)
    fake.past.lagging |= {N1: 5, N2: 4, N3: 3}
    file = str(tmp_path / "a")
    failed = ctl("backup", file)
    assert (failed.code, list(tmp_path.iterdir())) == (1, [])
    assert "--stale" in failed.err
    for done in (ctl("backup", "--stale", file), ctl("backup", "verify", file)):
        assert done.code == 0
        assert "is intact but stale: commits 1 to 5" in done.out
        assert "STALE" in done.err
    assert json.loads(ctl("backup", "verify", file, "-o", "json").out)["stale"] is True


@pytest.mark.usefixtures("nodes")
def test_incremental_backup_rejects_a_corrupt_base(ctl, tmp_path):
    base = tmp_path / "base"
    assert ctl("backup", str(base)).code == 0
    base.write_bytes(base.read_bytes().replace(b"one table", b"one fable"))
    failed = ctl("backup", "--since", str(base), str(tmp_path / "next"))
    assert (failed.code, list(tmp_path.iterdir())) == (1, [base])
    assert "does not match its checksum" in failed.err
