"""Backups: resuming, incremental backups, the choice of node, and freshness."""

import errno
import fcntl
import itertools
import json
import os
import time
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest
from statehouse._shared.backup.backup_format import Reader, Writer
from statehouse._shared.replicated.supported_levels import FEATURE_LEVEL
from statehouse.cli.commands import backup
from statehouse.errors import UnavailableError
from statehouse.testing import Server

from statehouse import Statehouse


@pytest.fixture(scope="module")
def server():
    """A backup covers all namespaces, so a dedicated node keeps the files small."""
    with Server() as server:
        with server.client() as client:
            for number in range(7):
                client.put("a", "k", number)
        yield server


@dataclass
class Faults:
    """Presents the node as the members n1 (the leader), n2 and n3, and injects faults."""

    unreachable: set[str] = field(default_factory=set)
    corrupt: set[str] = field(default_factory=set)
    """The members whose first table has a flipped bit."""
    lag: dict[str, int] = field(default_factory=dict)
    """How many commits each member is behind."""
    lag_in_status: bool = True
    interruptions: list[int] = field(default_factory=list)
    """For each of the next streams, how many new tables it delivers before it fails."""
    header: dict[str, object] = field(default_factory=dict)
    """Fields to override in the header of each stream."""
    requests: list[tuple[str, int]] = field(default_factory=list)
    """The member and the number of known tables of each stream."""


@pytest.fixture(autouse=True)
def faults(client, server, monkeypatch):
    faults, cluster = Faults(), type(client.cluster)
    real_status, real_stream = cluster.status, cluster.stream_backup

    def status(self, name="n1"):
        if name in faults.unreachable:
            raise UnavailableError("connection refused")
        original = real_status(self)
        members = [
            replace(original.members[0], name=n, client_address=n) for n in ("n1", "n2", "n3")
        ]
        return replace(
            original,
            **dict.fromkeys(("name", "address", "node_uuid"), name),
            role="leader" if name == "n1" else "follower",
            members=tuple(members),
            commit_ts=original.commit_ts - faults.lag.get(name, 0) * faults.lag_in_status,
        )

    def stream_backup(self, name, known):
        faults.requests.append((name, len(known)))
        header, *chunks = real_stream(self, server.url, known)
        if name in faults.corrupt:
            chunks[0] = bytes([chunks[0][0] ^ 1]) + chunks[0][1:]
        commit_ts = header.commit_ts - faults.lag.get(name, 0)
        yield replace(header, node_name=name, node_uuid=name, commit_ts=commit_ts, **faults.header)
        if not faults.interruptions:
            yield from chunks
            return
        new_files = [file for file in header.files if file.fingerprint not in known]
        sent_files = new_files[: faults.interruptions.pop(0)]
        assert all(file.fingerprint for file in sent_files)
        size = sum(file.size_bytes for file in sent_files)
        for chunk in chunks:
            if size <= 0:
                yield chunk[:1]
                raise UnavailableError("connection lost")
            size -= len(chunk)
            yield chunk

    monkeypatch.setattr(cluster, "status", status)
    monkeypatch.setattr(cluster, "stream_backup", stream_backup)
    monkeypatch.setattr(backup, "_RETRY_DELAY_S", 0.0)
    monkeypatch.setattr(backup, "_CATCH_UP_S", 0.0)
    return faults


def verified_manifest(path):
    with Reader(path) as reader:
        assert sum(reader.check()) == sum(file.size_bytes for file in reader.manifest.files)
        return reader.manifest


def test_prefers_a_follower_and_resumes_after_an_interruption(ctl, ts, faults, tmp_path):
    faults.interruptions = [1]
    result = ctl("backup", tmp_path / "a")
    assert result.code == 0, result.err
    assert "connection lost" in result.err
    assert verified_manifest(tmp_path / "a").commit_ts == ts(0)
    assert faults.requests == [("n2", 0), ("n2", 1)]
    assert [path.name for path in tmp_path.iterdir()] == ["a"]


@pytest.mark.parametrize("options", [[], ["--node", "n3"]])
def test_skips_an_unreachable_node(ctl, faults, tmp_path, options):
    faults.interruptions, faults.unreachable = [0], {"n2"}
    assert ctl("backup", tmp_path / "a", *options).code == 0
    assert verified_manifest(tmp_path / "a").node_name == "n3"


def test_a_second_run_resumes_a_failed_one(ctl, ts, faults, tmp_path, monkeypatch):
    faults.interruptions = [1, 0]
    with monkeypatch.context() as patched:
        disable_retries(patched)
        assert ctl("backup", tmp_path / "a").code == 1
    assert [path.name for path in tmp_path.iterdir()] == ["a.part"]
    faults.interruptions = []
    assert ctl("backup", tmp_path / "a").code == 0
    assert faults.requests[-1][1] == 1
    assert verified_manifest(tmp_path / "a").commit_ts == ts(0)


def test_survives_being_suspended_for_longer_than_its_timeout(ctl, faults, tmp_path, monkeypatch):
    faults.interruptions = [0]
    stub = SimpleNamespace(
        monotonic=lambda: 1000 * len(faults.requests), sleep=lambda _: None, time_ns=time.time_ns
    )
    monkeypatch.setattr(backup, "time", stub)
    assert ctl("backup", tmp_path / "a").code == 0
    assert len(faults.requests) == 2


def disable_retries(monkeypatch):
    """Let the backup's retry timeout expire without shortening the timeout of requests."""
    clock = itertools.count(step=1000)
    stub = SimpleNamespace(
        monotonic=lambda: next(clock), sleep=lambda _: None, time_ns=time.time_ns
    )
    monkeypatch.setattr(backup, "time", stub)


def test_unknown_node_leaves_no_file(ctl, tmp_path):
    result = ctl("backup", tmp_path / "a", "--node", "n7")
    assert (result.code, "n7 is not a member" in result.err) == (1, True)
    assert list(tmp_path.iterdir()) == []


def test_incremental_backup_holds_only_new_tables(ctl, ts, faults, tmp_path):
    monday, tuesday = tmp_path / "monday", tmp_path / "tuesday"
    assert ctl("backup", "--node", "n3", monday).code == 0
    base = {file.fingerprint for file in verified_manifest(monday).files if file.fingerprint}
    ctl("put", "a", "k", 1)
    assert "requires monday in the same directory" in ctl("backup", "--since", monday, tuesday).out
    assert faults.requests[-1] == ("n3", len(base))
    manifest = verified_manifest(tuesday)
    assert (manifest.since_commit_ts, manifest.commit_ts) == (ts(0), ts(1))
    assert all(bool(file.backup) == (file.fingerprint in base) for file in manifest.files)
    assert ctl("backup", "verify", tuesday).code == 0


def test_base_with_a_missing_dependency_is_rejected(ctl, tmp_path):
    monday, tuesday, wednesday = (tmp_path / day for day in ("monday", "tuesday", "wednesday"))
    ctl("backup", monday)
    ctl("backup", "--since", monday, tuesday)
    monday.rename(tmp_path / "elsewhere")
    result = ctl("backup", "--since", tuesday, wednesday)
    assert (result.code, wednesday.exists()) == (1, False)
    assert f"{monday} is missing; copy it to that path" in result.err


def test_corrupt_base_is_rejected(ctl, tmp_path):
    base = tmp_path / "base"
    assert ctl("backup", base).code == 0
    data = bytearray(base.read_bytes())
    data[512] ^= 1  # the first byte after the first tar header
    base.write_bytes(data)
    result = ctl("backup", "--since", base, tmp_path / "next")
    assert (result.code, list(tmp_path.iterdir())) == (1, [base])
    assert "does not match its checksum" in result.err


def test_verify_rejects_a_backup_from_a_later_release(ctl, faults, tmp_path):
    faults.header = {"level": FEATURE_LEVEL + 1}
    assert ctl("backup", tmp_path / "a").code == 0
    result = ctl("backup", "verify", tmp_path / "a")
    assert (result.code, result.out) == (1, "")
    assert f"this release supports at most {FEATURE_LEVEL}" in result.err


def test_concurrent_backups_do_not_share_a_file(ctl, tmp_path):
    with (tmp_path / "a.part").open("wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        assert "another process is writing" in ctl("backup", tmp_path / "a").err
    assert (tmp_path / "a.part").read_bytes() == b""
    assert ctl("backup", tmp_path / "a").code == 0


def test_can_be_repeated_after_the_disk_filled_up(ctl, tmp_path, monkeypatch):
    def fail_with_enospc(_writer, _data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(Writer, "write", fail_with_enospc)
        result = ctl("backup", tmp_path / "a")
    assert (result.code, result.out) == (1, "")
    assert "a.part: No space left on device; fix the problem" in result.err
    assert ctl("backup", tmp_path / "a").code == 0


def test_checks_free_space_before_writing(ctl, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_bavail=1, f_frsize=4))
    result = ctl("backup", tmp_path / "a")
    assert (result.code, result.out, list(tmp_path.iterdir())) == (1, "", [])
    assert "more bytes, and its disk has 4 free" in result.err


def test_invalid_targets_are_rejected_before_writing(ctl, faults, tmp_path):
    monday, other = tmp_path / "monday", tmp_path / "other"
    ctl("backup", monday)
    before = monday.read_bytes()
    assert "later backups may need it" in ctl("backup", "--since", monday, monday).err
    assert monday.read_bytes() == before
    other.mkdir()
    assert "to the same directory" in ctl("backup", "--since", monday, other / "a").err
    assert "pass the name of a new file" in ctl("backup", other).err
    faults.header = {"cluster_id": "c-2"}
    assert "but this is cluster c-2" in ctl("backup", "--since", monday, tmp_path / "b").err


def test_skips_a_lagging_follower_even_if_it_has_the_base(ctl, ts, faults, tmp_path):
    assert ctl("backup", "--node", "n2", tmp_path / "base").code == 0
    faults.lag["n2"] = 1
    for name, options in (("full", []), ("incremental", ["--since", tmp_path / "base"])):
        result = json.loads(ctl("backup", *options, tmp_path / name, "-o", "json").out)
        assert (result["commit_ts"], result["stale"], result["node_name"]) == (ts(0), False, "n3")


def test_copies_the_leader_only_if_no_follower_can_serve(ctl, faults, tmp_path):
    def copied_node(name, *options):
        return json.loads(ctl("backup", *options, tmp_path / name, "-o", "json").out)["node_name"]

    faults.lag = {"n2": 1, "n3": 1}
    assert copied_node("base") == "n1"
    faults.lag = {}
    assert copied_node("next", "--since", tmp_path / "base") == "n2"
    assert copied_node("named", "--since", tmp_path / "base", "--node", "n1") == "n1"


def test_copies_a_follower_that_caught_up_while_it_waited_for_another(
    ctl, faults, tmp_path, monkeypatch
):
    faults.lag = {"n2": 1, "n3": 1}
    clock = SimpleNamespace(**vars(time) | {"sleep": lambda _: faults.lag.pop("n3", None)})
    monkeypatch.setattr(backup, "time", clock)
    assert ctl("backup", tmp_path / "a").code == 0
    assert faults.requests == [("n3", 0)]


@pytest.mark.parametrize("lag_in_status", [True, False])
def test_named_lagging_node_fails(ctl, ts, faults, tmp_path, monkeypatch, lag_in_status):
    faults.lag["n2"], faults.lag_in_status = 1, lag_in_status
    disable_retries(monkeypatch)
    result = ctl("backup", "--node", "n2", tmp_path / "a")
    assert (result.code, list(tmp_path.iterdir())) == (1, [])
    assert f"has only {ts(-1)} of the {ts(0)} commits" in result.err


def test_backup_without_a_quorum_needs_the_flag_and_is_labelled(ctl, ts, faults, fail, tmp_path):
    fail(Statehouse, "head", UnavailableError("no leader"))
    faults.lag = {"n1": 2, "n2": 3, "n3": 4}
    file = tmp_path / "a"
    failed = ctl("backup", file)
    assert (failed.code, list(tmp_path.iterdir())) == (1, [])
    assert "--stale" in failed.err
    for result in (ctl("backup", "--stale", file), ctl("backup", "verify", file)):
        assert result.code == 0
        assert f"is intact but stale: commits 1 to {ts(-2)} " in result.out
        assert "STALE" in result.err
    assert json.loads(ctl("backup", "verify", file, "-o", "json").out)["stale"] is True


def test_base_is_read_from_a_pipe(ctl, tmp_path):
    monday, tuesday = tmp_path / "monday", tmp_path / "tuesday"
    ctl("backup", monday)
    result = ctl("backup", "--since", "-", tuesday, "-o", "json", stdin=monday.read_bytes())
    (name,) = json.loads(result.out)["needs"]
    assert f"requires {name}" in ctl("backup", "verify", "-", stdin=tuesday.read_bytes()).err
    assert ctl("backup", "verify", "-", stdin=tuesday.read_bytes() + monday.read_bytes()).code == 0
    monday.rename(tmp_path / name)
    assert ctl("backup", "verify", tuesday).code == 0


@pytest.mark.parametrize(
    "url", ["s3://key:hunter2/x@bucket/a", "az://container/a?sig=hunter2", "https://host/hunter2"]
)
def test_credentials_in_a_url_are_rejected_without_being_shown(ctl, url):
    for arguments in ([url], ["verify", url], ["--since", url, "new"]):
        result = ctl("backup", *arguments)
        assert (result.code, "Pass credentials in the environment" in result.err) == (1, True)
        assert "hunter2" not in result.out + result.err


def test_a_host_whose_clock_is_ahead_does_not_make_a_backup_younger(ctl, tmp_path, monkeypatch):
    before_us, year_ns = time.time_ns() // 1000, 365 * 86_400 * 10**9
    clock = SimpleNamespace(**vars(time) | {"time_ns": lambda: time.time_ns() + year_ns})
    monkeypatch.setattr(backup, "time", clock)
    assert ctl("backup", tmp_path / "a").code == 0
    assert before_us <= verified_manifest(tmp_path / "a").taken_at_us <= time.time_ns() // 1000


def test_backup_records_when_it_was_taken(ctl, tmp_path):
    before_us = time.time_ns() // 1000
    assert ", taken at " in ctl("backup", tmp_path / "a").out
    assert before_us <= verified_manifest(tmp_path / "a").taken_at_us <= time.time_ns() // 1000


def test_small_remainder_of_the_base_is_copied(ctl, client, tmp_path):
    monday, tuesday = tmp_path / "monday", tmp_path / "tuesday"
    assert ctl("backup", monday).code == 0
    base = {file.fingerprint for file in verified_manifest(monday).files if file.fingerprint}
    client.put("a", "large", os.urandom(monday.stat().st_size * 2).hex())
    result = ctl("backup", "--since", monday, tuesday, "-o", "json")
    assert json.loads(result.out)["needs"] == []
    monday.unlink()
    assert base & {file.fingerprint for file in verified_manifest(tuesday).files}


def test_corrupt_node_is_named_and_another_is_copied(ctl, faults, tmp_path):
    faults.corrupt = {"n2", "n3"}
    result = ctl("backup", tmp_path / "a")
    assert (result.code, result.err.count("Replace that member")) == (0, 2)
    assert verified_manifest(tmp_path / "a").node_name == "n1"
    assert ctl("backup", "verify", "-", stdin=(tmp_path / "a").read_bytes()).code == 0


def test_backup_fails_without_a_healthy_node_and_resumes_without_the_table(ctl, faults, tmp_path):
    faults.corrupt = {"n2"}
    result = ctl("backup", tmp_path / "a", "--node", "n2")
    assert (result.code, result.out, (tmp_path / "a").exists()) == (1, "", False)
    assert "corrupt data on n2" in result.err
    assert ctl("backup", tmp_path / "a", "--node", "n3").code == 0
    assert verified_manifest(tmp_path / "a").node_name == "n3"


def test_verify_finds_corruption_that_an_earlier_release_copied(ctl, faults, tmp_path, monkeypatch):
    file, faults.corrupt = tmp_path / "a", {"n2"}
    with monkeypatch.context() as patched:
        patched.setattr(backup.ContentCheck, "problem", lambda self, entry: "")
        assert ctl("backup", file).code == 0
    for result in (
        ctl("backup", "verify", file),
        ctl("backup", "verify", "-", stdin=file.read_bytes()),
        ctl("backup", "--since", file, tmp_path / "b"),
    ):
        assert (result.code, result.out) == (1, "")
        assert "was already damaged when it was backed up" in result.err


@pytest.mark.parametrize("may_hold_erased", [False, True])
def test_warns_if_the_node_could_not_purge_first(ctl, faults, tmp_path, may_hold_erased):
    faults.header = {"may_hold_erased": may_hold_erased}
    result = ctl("backup", tmp_path / "a")
    assert result.code == 0, result.err
    assert ("may hold erased values, because n2 cannot purge" in result.err) == may_hold_erased
