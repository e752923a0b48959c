"""The systemd units are valid and hardened, and old backups are deleted only after a good one."""

import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.helpers.platforms import IS_LINUX
from tests.helpers.prerequisites import skip_if

UNITS = Path(__file__).parents[3] / "deploy" / "systemd"
EXPOSURE_MAX = 30
"""On the scale of `systemd-analyze security`, up to 100. An unhardened service scores 96."""

DAY_S = 24 * 60 * 60


@pytest.fixture
def analyze():
    if not IS_LINUX:
        pytest.skip("needs Linux")
    if shutil.which("systemd-analyze") is None:
        skip_if("systemd-analyze was not found: install systemd")

    def analyze(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["systemd-analyze", *arguments], capture_output=True, text=True, timeout=60
        )

    return analyze


def test_the_units_are_valid(analyze, tmp_path):
    # systemd-analyze requires the executables to exist.
    for executable in ("statehoused", "statehousectl", "statehouse-backup"):
        (tmp_path / executable).symlink_to("/bin/true")
    for unit in [*UNITS.glob("*.service"), *UNITS.glob("*.timer")]:
        text = unit.read_text().replace("/opt/statehouse/bin/", f"{tmp_path}/")
        (tmp_path / unit.name).write_text(text)
    units = [*tmp_path.glob("*.service"), *tmp_path.glob("*.timer")]
    assert len(units) == 8
    result = analyze("verify", "--man=no", *units)
    errors = [line for line in result.stderr.splitlines() if str(tmp_path) in line]
    assert (result.returncode, errors) == (0, []), result.stderr


@pytest.mark.parametrize("unit", sorted(unit.name for unit in UNITS.glob("*.service")))
def test_the_services_are_hardened(analyze, unit):
    threshold = f"--threshold={EXPOSURE_MAX}"
    result = analyze("security", "--offline=yes", "--no-pager", threshold, UNITS / unit)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.fixture
def backup(tmp_path, monkeypatch):
    """Runs the nightly backup with a `statehousectl` that fails at one of its two steps."""
    old = tmp_path / "2020-01-01.backup"
    old.touch()
    os.utime(old, (time.time() - 20 * DAY_S,) * 2)
    bin_directory = tmp_path / "bin"
    bin_directory.mkdir()
    monkeypatch.setenv("PATH", f"{bin_directory}:{os.environ['PATH']}")

    def backup(failing: str = "") -> tuple[int, int, bool]:
        executable = bin_directory / "statehousectl"
        executable.write_text(
            '#!/bin/sh\nstep=create\n[ "$2" = verify ] && step=verify\n'
            f'[ $step != "{failing}" ] || exit 1\n[ $step = verify ] || touch "$2"\n'
        )
        executable.chmod(0o755)
        result = subprocess.run([UNITS / "statehouse-backup", tmp_path, "14"], timeout=60)
        return result.returncode, len(list(tmp_path.glob("*.backup"))), old.exists()

    return backup


def test_verified_backup_deletes_old_backups(backup):
    assert backup() == (0, 1, False)


def test_failed_backup_keeps_old_backups(backup):
    assert backup(failing="create") == (1, 1, True)
    assert backup(failing="verify") == (1, 2, True)


def test_second_run_on_the_same_day_creates_another_backup(backup):
    assert [backup(), backup()] == [(0, 1, False), (0, 2, False)]
