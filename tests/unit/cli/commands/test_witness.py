"""The witness file. tests/integration/access/test_witnessing.py uses one against a forger."""

import json
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from threading import Event

import msgspec
import pytest
from statehouse._client.algorithms.verify import Link
from statehouse.cli.commands.witness import Comparison, in_time_order, locked_witness
from statehouse.cli.common import output
from statehouse.errors import HistoryRewrittenError, UnavailableError
from statehouse.groups import Integrity

from tests.fixtures import directories
from tests.helpers.waiting import TIMEOUT_S

path = directories.witness_file


def extend(path, *history):
    """Witness a history, in which a number is a commit, and a pair is a trimmed range."""
    links = []
    for item in history:
        first, last = item if isinstance(item, tuple) else (item, item)
        links.append(Link(first, last, sha256(bytes(last)).digest(), isinstance(item, tuple)))
    with locked_witness(path, may_create=True) as witness, witness.temporary_file() as new_hashes:
        counts = witness.compare(links, new_hashes)
        witness.append(new_hashes, "c-1")
    return counts


def test_every_commit_is_counted_once(path):
    assert extend(path, 1, 2, 3) == Comparison(new=3)
    assert extend(path, 1, (2, 5), 6) == Comparison(matched=1, trimmed=2, new=3)
    assert extend(path, 1, (2, 5), 6) == Comparison(matched=2, trimmed=4)


def test_a_shorter_history_fails(path):
    extend(path, 1, 2, 3)
    with pytest.raises(HistoryRewrittenError, match="commit 2 is missing"):
        extend(path, 1)


def test_a_commit_that_was_seen_as_trimmed_must_link_to_a_witnessed_one(path):
    extend(path, 1, (2, 4), 5)
    assert extend(path, 1, 2, 3, 4, 5) == Comparison(matched=5)
    with pytest.raises(HistoryRewrittenError, match="commit 2 exists"):
        extend(path, 1, 2, (3, 4), 5)


@pytest.mark.parametrize("size_bytes", [0, 64, 65, 96, 159])
def test_an_append_that_was_killed_is_completed(path, size_bytes):
    extend(path, 1, 2, 3)
    whole = path.read_bytes()
    path.write_bytes(whole[:size_bytes])
    extend(path, 1, 2, 3)
    assert path.read_bytes() == whole


def test_a_second_run_waits_for_the_first(path, monkeypatch):
    is_waiting = Event()
    monkeypatch.setattr(output, "note", lambda _: is_waiting.set())
    with ThreadPoolExecutor() as pool:
        with locked_witness(path, may_create=True) as first, first.temporary_file() as new_hashes:
            second = pool.submit(extend, path, 1, 2)
            assert is_waiting.wait(TIMEOUT_S)
            new_hashes.write(sha256(bytes(1)).digest())
            first.append(new_hashes, "c-1")
        assert second.result() == Comparison(matched=1, new=1)


def test_a_commit_must_not_be_older_than_an_earlier_one():
    def commit(commit_ts, time_us):
        fields = commit_ts, time_us, "", b"", 0, ("", "", "", "", [], []), [], []
        return Link(commit_ts, commit_ts, b"", False, b"\x02" + msgspec.msgpack.encode(fields))

    links = [commit(1, 50), commit(2, 50), Link(3, 4, b"", True), commit(5, 60)]
    assert list(in_time_order(links, lambda *_: None)) == links
    with pytest.raises(HistoryRewrittenError, match=r"commit 5 is back-dated.*commit 2"):
        list(in_time_order([*links[:3], commit(5, 49)], lambda *_: None))


def test_only_a_check_that_passed_appends(ctl, client, path, fail):
    first = client.put("a", "k", 1)
    assert "Nothing was compared" in ctl("verify", "--witness", path, "--new-witness").lines[-1]
    saved = path.read_bytes()
    offset = 64 + 32 * (first - 1)
    assert saved[offset : offset + 32] == client.head(first).chain_hash
    client.put("a", "k", 2)
    for content, message in (
        (saved[:offset] + b"x" * 32, f"commit {first} differs"),
        (saved[:offset] + bytes(32), "is damaged"),
        (b"my notes" * 20, "is not a witness"),
    ):
        path.write_bytes(content)
        result = ctl("verify", "--witness", path)
        assert (result.code, path.read_bytes()) == (1, content)
        assert message in result.err
    path.write_bytes(saved)
    fail(Integrity, "verify", UnavailableError("down"))
    assert (ctl("verify", "--witness", path).code, path.read_bytes()) == (1, saved)


def test_a_dump_and_its_head_are_checked_against_the_witness(ctl, client, path, tmp_path):
    dump = tmp_path / "dump"
    check = "verify", "--file", dump, "--witness", path
    assert ctl("dump", "a", "--history").code == 0
    assert ctl("verify", "--witness", path, "--new-witness").code == 0
    client.put("a", "k", 1)
    head = client.head(client.put("b", "k", 1))
    assert "Warning" not in ctl("dump", "a", "--history", "--at", head.commit_ts, "-o", dump).err
    _, unchecked, caveat = ctl("verify", "--file", dump).lines
    assert unchecked.startswith("unchecked: the file's head")
    assert caveat.startswith("Anyone can recompute")
    assert "has not witnessed it" in ctl(*check).err
    ctl("verify", "--witness", path)
    assert len(ctl(*check).lines) == 1
    dump.write_text(dump.read_text().replace(head.chain_hash.hex(), "ab" * 32))
    assert json.loads(ctl(*check, "-o", "json").out)["bad_commit_ts"] == head.commit_ts
    path.unlink()
    assert (ctl(*check).code, path.exists()) == (1, False)


def test_a_witness_is_started_only_on_request_and_only_once(ctl, client, path):
    client.put("a", "k", 1)
    daily = "verify", "--witness", path
    result = ctl(*daily)
    assert (result.code, path.exists()) == (1, False)
    assert "is missing or empty" in result.err
    path.touch()
    assert (ctl(*daily).code, path.read_bytes()) == (1, b"")
    assert ctl(*daily, "--new-witness").code == 0
    assert "Omit --new-witness" in ctl(*daily, "--new-witness").err
    assert ctl(*daily).code == 0
