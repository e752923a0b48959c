"""A directory and a backup in an unreleased development format are rejected and left unchanged.

A development commit wrote both, in embedded mode, after one put.
"""

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from statehouse import Statehouse, StatehouseError

pytestmark = pytest.mark.extended

ARCHIVE = Path(__file__).parents[1] / "data" / "development_format.tar.xz"
EXPLANATION = (
    "an unreleased development format; nothing was changed. The commit that wrote it still reads it"
)


@pytest.fixture
def old(tmp_path):
    """A directory with `data` and `backup.tar`. No file in it may be changed or added."""

    def contents():
        # LOCK holds only the id of the last process that locked the directory.
        files = (path for path in tmp_path.rglob("*") if path.is_file() and path.name != "LOCK")
        return {path: path.read_bytes() for path in files}

    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(tmp_path, filter="tar")
    before = contents()
    yield tmp_path
    assert contents() == before


def test_embedded_mode_rejects_the_directory(old):
    with pytest.raises(StatehouseError, match=EXPLANATION), Statehouse(str(old / "data")) as client:
        client.get("a", "k")


@pytest.mark.parametrize(
    "command",
    [
        "statehoused --data data --name n1",
        "statehoused restore backup.tar --data new --no-erasures",
        "statehousectl backup verify backup.tar",
    ],
)
def test_commands_reject_it(old, command):
    program, *arguments = command.split()
    result = subprocess.run(
        [Path(sys.executable).with_name(program), *arguments],
        cwd=old,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert result.returncode != 0
    assert EXPLANATION in result.stderr
