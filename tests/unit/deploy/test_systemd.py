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


FAKE_STATEHOUSECTL = """#!/bin/sh
# Fails at the steps in $FAILING. A backup contains the name of its base.
case $2 in verify) step=verify ;; --since) step=incremental ;; *) step=$1 ;; esac
case $FAILING in *$step*) exit 1 ;; esac
case $step in backup) touch "$2" ;; incremental) printf %s "${3##*/}" > "$4" ;; esac
"""
FAKE_DATE = f"""#!/bin/sh
[ "$2" = -d ] || set -- -u -d "$NOW" "$2"
exec {shutil.which("date")} "$@"
"""
OLD = "2020-01-01.backup"


@pytest.fixture
def backup(tmp_path):
    """Runs the script at a given time, and returns the base of each backup that then exists."""
    if not IS_LINUX:
        pytest.skip("the script needs GNU date")
    (tmp_path / OLD).touch()
    os.utime(tmp_path / OLD, (time.time() - 20 * DAY_S,) * 2)
    for name, script in (("statehousectl", FAKE_STATEHOUSECTL), ("date", FAKE_DATE)):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)

    def backup(now: str, *, failing: str = "", status: int = 0) -> dict[str, str]:
        environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NOW": now, "FAILING": failing}
        command = [UNITS / "statehouse-backup", tmp_path, "14"]
        assert subprocess.run(command, env=environment, timeout=60).returncode == status
        return {file.name: file.read_text() for file in tmp_path.glob("*.backup")}

    return backup


def test_verified_backup_deletes_old_backups(backup):
    assert backup("2031-05-01") == {"2031-05-01.backup": ""}


def test_failed_backup_keeps_old_backups(backup):
    assert set(backup("2031-05-01", failing="backup", status=1)) == {OLD}
    assert set(backup("2031-05-01", failing="verify", status=1)) == {OLD, "2031-05-01.backup"}


def test_a_backup_that_failed_its_check_is_no_base(backup):
    backup("2031-05-01", failing="verify", status=1)
    assert backup("2031-05-01 00:15")["2031-05-01T001500.backup"] == ""


def test_each_day_has_its_own_chain_which_is_deleted_after_the_next_day(backup):
    for now in ("00:00", "00:15", "23:45"):
        backup(f"2031-05-01 {now}")
    assert backup("2031-05-02") == {
        "2031-05-01.backup": "",
        "incremental-2031-05-01T001500.backup": "2031-05-01.backup",
        "incremental-2031-05-01T234500.backup": "incremental-2031-05-01T001500.backup",
        "2031-05-02.backup": "",
    }
    assert set(backup("2031-05-03")) == {f"2031-05-0{day}.backup" for day in (1, 2, 3)}


def test_a_failed_incremental_backup_starts_a_new_chain(backup):
    backup("2031-05-01")
    backup("2031-05-01 00:15", failing="incremental")
    assert backup("2031-05-01 00:30") == {
        "2031-05-01.backup": "",
        "2031-05-01T001500.backup": "",
        "incremental-2031-05-01T003000.backup": "2031-05-01T001500.backup",
    }
