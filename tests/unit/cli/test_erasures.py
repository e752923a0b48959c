"""`erasures` writes the log that `statehoused restore` repeats, and follows through failures."""

import subprocess
from dataclasses import replace
from types import SimpleNamespace

import pytest
from statehouse._shared import erasure_log
from statehouse._shared.backup_format import Reader, Writer
from statehouse._shared.object_store import ObjectStoreError
from statehouse.cli import erasures
from statehouse.errors import StatehouseError, UnavailableError
from statehouse.testing import Server

from tests.helpers.daemon import DAEMON

HOUR_US = 60 * 60 * 1_000_000


@pytest.fixture(scope="module")
def server():
    """The log covers all namespaces, so other tests' erasures must not be in it."""
    with Server() as server:
        yield server


def erase(client, agent):
    client.put(agent, "message", "private")
    return client.erase(
        agent, everything=True, remove=True, reason="request 7", timeout=0
    ).commit_ts


def logged_commits(log):
    exports = erasure_log.read(log, pytest.fail)
    return [erasure.commit_ts for export in exports for erasure in export.erasures]


def test_follower_loses_and_repeats_nothing(ctl, client, ts, fail, tmp_path, monkeypatch):
    log, commits = tmp_path / "log", [erase(client, "before")]

    def seconds():
        commits.append(erase(client, "running"))
        yield
        for owner, name, error in (
            (type(client.cluster), "export_erasures", UnavailableError("no leader")),
            (erasure_log, "append", ObjectStoreError("timed out")),
        ):
            commits.append(erase(client, name))
            original = getattr(owner, name)
            fail(owner, name, error)
            yield
            monkeypatch.setattr(owner, name, original)
        yield
        raise KeyboardInterrupt

    steps = seconds()
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: next(steps))
    monkeypatch.setattr(erasures, "time", clock)
    result = ctl("erasures", "--follow", log)
    assert all(f"retrying: {reason}" in result.err for reason in ("no leader", "timed out"))
    assert [commit for commit in logged_commits(log) if commit > ts(0)] == commits

    commits.append(erase(client, "stopped"))
    assert ctl("erasures", log).code == 0
    assert [commit for commit in logged_commits(log) if commit > ts(0)] == commits
    assert "private" not in log.read_text()


def backdate(source, target, age_us):
    with Reader(source) as reader, target.open("wb") as out:
        writer, manifest = Writer(out), reader.manifest
        for file in manifest.files:
            writer.begin(file.name, file.fingerprint, file.size_bytes)
            for data in reader.read(file):
                writer.write(data)
            writer.end()
        writer.finish(replace(manifest, taken_at_us=manifest.taken_at_us - age_us))


def test_summary_describes_the_backup_and_not_the_repeated_erasure(ctl, client, tmp_path):
    written_at = client.put("thread", "message", "private")
    assert ctl("backup", tmp_path / "new").code == 0
    backdate(tmp_path / "new", tmp_path / "old", 5 * HOUR_US)
    erased_at = erase(client, "thread")
    restore = ["restore", tmp_path / "old", "--erased", "-", "--data", tmp_path / "data"]
    summary = subprocess.run(
        [*DAEMON, *restore], input=ctl("erasures").out, capture_output=True, text=True, check=True
    ).stdout
    assert "Z, 5 h " in summary.splitlines()[0]
    assert f"Repeated 1 erasure(s). The erasure log ends at commit {erased_at} " in summary
    assert f"up to commit {written_at} of" in summary


def test_restore_refuses_a_damaged_log_and_counts_what_it_skips(ctl, client, tmp_path):
    log = tmp_path / "log"
    client.put("ticket-72", "message", "private")
    assert ctl("backup", tmp_path / "backup").code == 0
    erase(client, "ticket-72")
    erase(client, "created-later")
    assert ctl("erasures", log).code == 0
    restore = [
        *DAEMON,
        "restore",
        tmp_path / "backup",
        "--erased",
        "-",
        "--data",
        tmp_path / "data",
    ]

    damaged = log.read_text().replace("ticket-72", "ticket-73")
    refused = subprocess.run(restore, input=damaged, capture_output=True, text=True, check=False)
    assert refused.returncode != 0
    assert "line 1: it does not match its checksum" in refused.stderr
    assert not list(tmp_path.glob("data/*"))

    done = subprocess.run(
        restore, input=log.read_text(), capture_output=True, text=True, check=True
    )
    assert "\n  1 of agents that this data does not have\n" in done.stdout


def test_follower_goes_on_if_it_cannot_report(ctl, client, fail, tmp_path, monkeypatch):
    log, commits = tmp_path / "log", []

    def seconds():
        commits.append(erase(client, "unreported"))
        yield
        raise KeyboardInterrupt

    steps = seconds()
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: next(steps))
    monkeypatch.setattr(erasures, "time", clock)
    fail(type(client.cluster), "record_erasure_export", StatehouseError("needs upgrading"))
    assert ctl("erasures", "--follow", log).err.count("needs upgrading") == 1
    assert logged_commits(log)[-1:] == commits
