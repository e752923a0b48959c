"""Data directories older than commit 868b382c are rejected without being modified."""

import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.helpers.daemon import DAEMON

DATA = Path(__file__).resolve().parents[1] / "data"


def read_files(directory: Path) -> dict[Path, bytes]:
    """Return the content of all files except the lock file, which holds a process ID."""
    paths = [path for path in directory.rglob("*") if path.is_file()]
    return {path: path.read_bytes() for path in paths if path != directory / "LOCK"}


@pytest.mark.parametrize(
    "arguments",
    [["--name", "n1", "--listen", "127.0.0.1:0", "--data"], ["recover", "--from"]],
    ids=["start", "recover"],
)
def test_data_directory_of_release_0_1_0_is_rejected_untouched(arguments, tmp_path):
    with tarfile.open(DATA / "0.1.0" / "node.tar.gz") as archive:
        archive.extractall(tmp_path, filter="data")
    data = tmp_path / "data"
    before = read_files(data)
    command = [*DAEMON, *arguments, str(data)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    assert "commit 868b382c" in result.stderr
    assert read_files(data) == before
