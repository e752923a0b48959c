"""Data from before 0.4.0 is rejected and left unchanged, unless 0.4.0 has upgraded it.

Each archive has an embedded directory, `data`, and a backup, `backup.tar`. That of 0.3.0 was killed
while most commits were only in its log. Its archive also has `upgraded`, a copy that 0.4.0 opened
without writing to it, and `upgraded.tar`, a backup that 0.4.0 took of that copy.
"""

import sys
import tarfile
from contextlib import closing
from datetime import datetime
from pathlib import Path

import pytest
from statehouse.errors import HistoryRewrittenError, UnverifiableError
from statehouse.models import Head
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.raft.configuration import Change, encode_change
from statehouse_cluster.raft.log import MEMBERSHIP
from statehouse_server.core.feature_levels import FEATURE_LEVEL

from statehouse import Statehouse, StatehouseError
from tests.compat import features
from tests.helpers import forking
from tests.helpers.waiting import eventually

ARCHIVES = Path(__file__).parents[1] / "data"
EXPLANATIONS = {
    "development_format": "an unreleased development format; nothing was changed. The commit that "
    "wrote it still reads it",
    "release_0.3.0": "has feature level 1, which is that of release 0.3.0, and this release reads "
    "only data of 0.4.0 or later; nothing was changed",
}
HEAD_IN_0_3_0 = Head(
    commit_ts=239,
    chain_hash=bytes.fromhex("e1ce05b8df1fb1a49f0fffa0f90c9c1d81837c646f6c83be7822c2ea16d0547d"),
    committed_at=datetime.fromisoformat("2025-01-04T00:00:04.328610+00:00"),
    cluster_id="45ead7f0967b0d704313a15018404a10",
)


def extract(name, directory):
    with tarfile.open(ARCHIVES / f"{name}.tar.xz") as archive:
        archive.extractall(directory, filter="tar")


def run(command, directory):
    program, *arguments = command.split()
    module = {"statehoused": "statehouse_server", "statehousectl": "statehouse.cli"}[program]
    return forking.run(
        [sys.executable, "-m", module, *arguments],
        cwd=directory,
        capture_output=True,
        text=True,
    )


@pytest.fixture(params=EXPLANATIONS)
def explanation(request, tmp_path):
    """Extracts an archive into `tmp_path`. No file there may be changed or added."""

    def contents():
        # These say only which process locked the directory last, and what an embedded node logged.
        ignored = ("LOCK", "node.log")
        files = (
            path for path in tmp_path.rglob("*") if path.is_file() and path.name not in ignored
        )
        return {path: path.read_bytes() for path in files}

    extract(request.param, tmp_path)
    before = contents()
    yield EXPLANATIONS[request.param]
    assert contents() == before


def test_embedded_mode_rejects_the_directory(explanation, tmp_path):
    with (
        pytest.raises(StatehouseError, match=explanation),
        Statehouse(str(tmp_path / "data")) as client,
    ):
        client.get("a", "k")


@pytest.mark.parametrize(
    "command",
    [
        "statehoused --data data --name n1",
        "statehoused recover --from data --data new",
        "statehoused restore backup.tar --data new --no-erasures",
    ],
)
def test_commands_reject_it(explanation, tmp_path, command):
    result = run(command, tmp_path)
    assert result.returncode != 0
    assert explanation in result.stderr


@pytest.mark.parametrize("explanation", ["development_format"], indirect=True)
def test_verify_rejects_a_backup_in_a_development_format(explanation, tmp_path):
    result = run("statehousectl backup verify backup.tar", tmp_path)
    assert result.returncode != 0
    assert explanation in result.stderr


def test_verify_warns_of_a_backup_that_may_be_of_0_3_0(tmp_path):
    extract("release_0.3.0", tmp_path)
    result = run("statehousectl backup verify backup.tar", tmp_path)
    assert result.returncode == 0
    assert "If 0.3.0 wrote it, this release cannot restore it" in result.stderr


def check_upgraded(directory):
    with Statehouse(str(directory)) as client:
        eventually(lambda: client.cluster.status().level == FEATURE_LEVEL)
        assert client.get("library", "manual") == features.LARGE_TEXT
        # A wrong hash would raise HistoryRewrittenError, before the trimmed commits are noticed.
        with pytest.raises(UnverifiableError):
            client.integrity.verify_consistency(HEAD_IN_0_3_0)
        with pytest.raises(HistoryRewrittenError):
            client.integrity.verify_consistency(Head(HEAD_IN_0_3_0.commit_ts, b"x" * 32))
        assert client.increment("scout", "steps") == 1
        *_, result = client.integrity.verify()
        assert result.ok, result


def test_directory_that_0_4_0_upgraded_is_read(tmp_path):
    extract("release_0.3.0", tmp_path)
    check_upgraded(tmp_path / "upgraded")


def test_log_of_feature_level_1_is_applied_after_a_crash_during_the_upgrade(tmp_path):
    extract("release_0.3.0", tmp_path)
    with closing(Journal(tmp_path / "data/journal", RealFiles(), report=print)) as journal:
        raise_level = MEMBERSHIP + encode_change(Change.RAISE_LEVEL, 2)
        journal.append(raise_level, journal.last_index + 1, journal.term)
        journal.flush()
    check_upgraded(tmp_path / "data")


def test_backup_of_a_directory_that_0_4_0_upgraded_is_restored(tmp_path):
    """Its manifest has feature level 1, like that of a backup of 0.3.0."""
    extract("release_0.3.0", tmp_path)
    result = run("statehoused restore upgraded.tar --data new --no-erasures", tmp_path)
    assert result.returncode == 0, result.stderr
    check_upgraded(tmp_path / "new")
