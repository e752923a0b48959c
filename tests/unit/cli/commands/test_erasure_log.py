"""`erasures` writes the log that `statehoused restore` repeats, and follows through failures."""

import signal
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
from statehouse._shared.backup import erasure_log
from statehouse._shared.backup.backup_format import Reader, Writer
from statehouse._shared.backup.object_store import ObjectStoreError
from statehouse.cli.commands import erasure_log as command
from statehouse.errors import StatehouseError, UnavailableError

from statehouse import Statehouse
from tests.fixtures import nodes
from tests.helpers import forking
from tests.helpers.daemon import DAEMON
from tests.helpers.waiting import TIMEOUT_S, eventually

HOUR_US = 60 * 60 * 1_000_000


# The log covers all namespaces, so other tests' erasures must not be in it.
server = nodes.server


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
    monkeypatch.setattr(command, "time", clock)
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
    summary = forking.run(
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
    refused = forking.run(restore, input=damaged, capture_output=True, text=True)
    assert refused.returncode != 0
    assert "line 1: it does not match its checksum" in refused.stderr
    assert not list(tmp_path.glob("data/*"))

    done = forking.run(restore, input=log.read_text(), capture_output=True, text=True, check=True)
    assert "\n  1 of agents that this data does not have\n" in done.stdout


def test_follower_goes_on_if_it_cannot_report(ctl, client, fail, tmp_path, monkeypatch):
    log, commits = tmp_path / "log", []

    def seconds():
        commits.append(erase(client, "unreported"))
        yield
        raise KeyboardInterrupt

    steps = seconds()
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: next(steps))
    monkeypatch.setattr(command, "time", clock)
    fail(type(client.cluster), "record_erasure_export", StatehouseError("needs upgrading"))
    assert ctl("erasures", "--follow", log).err.count("needs upgrading") == 1
    assert logged_commits(log)[-1:] == commits


@pytest.mark.linux
def test_a_redirected_follower_stops_once_its_file_was_replaced(server, client, tmp_path):
    log = tmp_path / "log"
    command = [sys.executable, "-m", "statehouse.cli", "--url", server.url, "erasures", "--follow"]
    with (
        log.open("ab") as file,
        forking.start(command, stdout=file, stderr=subprocess.PIPE, text=True) as follower,
    ):
        try:
            # The second erasure is made after the first export, so only following can write it.
            for agent in ("first", "second"):
                erase(client, f"{agent} of {tmp_path.name}")
                eventually(lambda agent=agent: f"{agent} of {tmp_path.name}" in log.read_text())
            log.unlink()
            erase(client, "third")
            assert "was replaced or deleted" in follower.communicate(timeout=TIMEOUT_S)[1]
            assert follower.returncode == 1
        finally:
            follower.kill()


@pytest.fixture
def exported(client, monkeypatch):
    """The commits of the erasures that the cluster has sent."""
    commits, export_erasures = [], type(client.cluster).export_erasures

    def counted(cluster, **options):
        export = export_erasures(cluster, **options)
        commits.extend(erasure.commit_ts for erasure in export.erasures)
        return export

    monkeypatch.setattr(type(client.cluster), "export_erasures", counted)
    return commits


def test_an_incremental_run_reads_one_line_and_exports_only_new_erasures(
    ctl, client, exported, tmp_path
):
    log = tmp_path / "log"
    erase(client, "damaged")
    for _ in range(2):
        assert ctl("erasures", "--incremental", log).code == 0
    log.write_text(log.read_text().replace("damaged", "dbmaged"))
    exported.clear()
    new = erase(client, "new")
    result = ctl("erasures", "--incremental", log)
    assert (result.code, exported) == (0, [new])
    assert f"{log} ends at commit" in result.out, "it must not call a damaged file complete"
    assert "line 1: it does not match its checksum" in ctl("erasures", log).err


def test_a_full_run_fills_a_gap_and_exports_nothing_from_before_it(ctl, client, exported, tmp_path):
    log = tmp_path / "log"
    erase(client, "early")
    assert ctl("erasures", log).code == 0
    missed = erase(client, "missed")
    erasure_log.append(log, client.cluster.export_erasures(after=missed), pytest.fail)
    exported.clear()
    assert ctl("erasures", log).code == 0
    assert exported == [missed] == logged_commits(log)[-1:]


@pytest.mark.parametrize("through", [1, 10**9])
@pytest.mark.parametrize("options", [[], ["--incremental"]])
def test_a_restored_cluster_is_exported_from_its_first_commit(
    ctl, client, tmp_path, through, options
):
    log, commit = tmp_path / "log", erase(client, "a")
    export = client.cluster.export_erasures()
    earlier = replace(export, cluster_id="earlier", through=through, erasures=())
    erasure_log.append(log, earlier, pytest.fail)
    assert ctl("erasures", *options, log).code == 0
    exports = erasure_log.read(log, pytest.fail)
    assert erasure_log.covered_through(exports, export.cluster_id, 0) >= commit
    assert commit in logged_commits(log)


@pytest.mark.linux
def test_a_follower_alone_keeps_its_file_short_and_complete(ctl, client, tmp_path, monkeypatch):
    log, commits, now_s = tmp_path / "log", [erase(client, "first")], 0

    def hours():
        nonlocal now_s
        for hour in range(60):
            now_s += 3600
            if hour == 1:
                log.unlink()
            if hour == 3:
                assert commits[0] in logged_commits(log)
            if hour % 20 == 0:
                commits.append(erase(client, f"hour {hour}"))
            yield
        raise KeyboardInterrupt

    steps = hours()
    clock = SimpleNamespace(monotonic=lambda: now_s, sleep=lambda _: next(steps))
    monkeypatch.setattr(command, "time", clock)
    monkeypatch.setattr(erasure_log, "_SPARE_LINES_MAX", 10)
    ctl("erasures", "--follow", log)
    assert now_s == 60 * 3600
    assert len(log.read_text().splitlines()) < 30
    assert set(commits) <= set(logged_commits(log))


KILLED_COMPACTION = """
import os, runpy, signal, sys
from statehouse._shared.backup import erasure_log
steps = int(sys.argv.pop(1))
compact = erasure_log.compact

def step(sync):
    def unless_killed(target):
        global steps
        steps -= 1
        if not steps:
            os.kill(os.getpid(), signal.SIGKILL)
        sync(target)
    return unless_killed

def killed_compact(*arguments):
    erasure_log.sync = step(erasure_log.sync)
    erasure_log.sync_directory = step(erasure_log.sync_directory)
    compact(*arguments)

erasure_log.compact, erasure_log._SPARE_LINES_MAX = killed_compact, -1
runpy.run_module("statehouse.cli", run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.linux
def test_no_erased_value_is_restored_after_killed_compactions(ctl, client, tmp_path):
    log, agents = tmp_path / "log", [f"customer-{number}" for number in range(6)]
    for agent in (*agents, "bystander"):
        client.put(agent, "message", "private")
    assert ctl("backup", tmp_path / "backup").code == 0
    follow = [sys.executable, "-m", "statehouse.cli", "erasures", "--follow", log]
    with forking.start(follow, stdout=subprocess.DEVNULL) as follower:
        try:
            eventually(log.exists)
            # Killed before the renaming, not killed, and killed after the renaming.
            for steps, before, after in zip((1, 9, 2), agents[::2], agents[1::2], strict=True):
                erase(client, before)
                command = [sys.executable, "-c", KILLED_COMPACTION, str(steps), "erasures", log]
                status = subprocess.run(command, check=False).returncode
                assert status == (0 if steps == 9 else -signal.SIGKILL)
                erase(client, after)
                eventually(lambda after=after: after in log.read_text())
        finally:
            follower.kill()
    data = tmp_path / "data"
    restore = [*DAEMON, "restore", tmp_path / "backup", "--erased", log, "--data", data]
    forking.run(restore, check=True, capture_output=True)
    with Statehouse(str(data), namespace=client.namespace) as restored:
        assert restored.get("bystander", "message") == "private"
        assert [restored.get(agent, "message") for agent in agents] == [None] * 6


def test_a_log_of_an_earlier_release_gets_the_rules_that_it_lacks_once(ctl, client, tmp_path):
    log = tmp_path / "log"
    erase(client, "a")
    client.retention.set(agents="case-7/")
    old = replace(client.cluster.export_erasures(), policy_changes=None)
    erasure_log.append(log, old, pytest.fail)
    for _ in range(2):
        assert ctl("erasures", log).code == 0
        assert log.read_text().count("case-7/") == 1
    erasure_log.compact(log, pytest.fail)
    (complete,) = erasure_log.with_policy_changes(erasure_log.read(log, pytest.fail))
    assert (complete.after, complete.erasures) == (0, old.erasures)
    assert "case-7/" in complete.policy_changes[-1].key
