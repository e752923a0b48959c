"""The systemd units are valid and hardened, and old backups are deleted only after a good one."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.helpers.platforms import IS_LINUX
from tests.helpers.prerequisites import skip_if

UNITS = Path(__file__).parents[3] / "deploy" / "systemd"
EXPOSURE_MAX = 30
"""On the scale of `systemd-analyze security`, up to 100. An unhardened service scores 96."""


@pytest.fixture
def analyze():
    if not IS_LINUX:
        pytest.skip("needs Linux")
    if shutil.which("systemd-analyze") is None:
        skip_if("systemd-analyze was not found: install systemd")

    def analyze(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["systemd-analyze", *arguments], capture_output=True, text=True)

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
    for name, script in (("statehousectl", FAKE_STATEHOUSECTL), ("date", FAKE_DATE)):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)

    def backup(now: str, *, days: str = "14", failing: str = "", status: int = 0) -> dict[str, str]:
        environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NOW": now, "FAILING": failing}
        command = [UNITS / "statehouse-backup", tmp_path, days]
        assert subprocess.run(command, env=environment).returncode == status
        return {file.name: file.read_text() for file in tmp_path.glob("*.backup")}

    return backup


def full(*days: str) -> set[str]:
    return {f"{day}.backup" for day in days}


def plant(directory: Path, count: int) -> list[str]:
    """Add the daily backups of an earlier release, and return their days."""
    days = [f"2031-04-{day:02}" for day in range(1, count + 1)]
    for name in full(*days):
        (directory / name).touch()
    (directory / "latest").write_text(f"{days[-1]}.backup\n")
    return days


@pytest.mark.parametrize("today", ["2031-04-15", "2031-08-01", "1970-01-01"])
def test_whatever_the_date_a_run_deletes_only_the_oldest_day(backup, tmp_path, today):
    earlier = plant(tmp_path, 14)
    assert set(backup(today)) == full(today, *earlier)


@pytest.mark.parametrize(("days", "kept"), [("3", 3), ("08", 8), ("1", 1), ("0", 1)])
def test_fewer_days_take_effect_at_once(backup, tmp_path, days, kept):
    earlier = plant(tmp_path, 14)
    assert set(backup("2031-04-15", days=days)) == full("2031-04-15", *earlier[-kept:])


def test_days_that_are_no_number_delete_nothing(backup, tmp_path):
    earlier = plant(tmp_path, 3)
    assert set(backup("2031-04-15", days="2w", status=2)) == {OLD, *full("2031-04-15", *earlier)}


def test_backups_with_a_date_in_the_future_are_deleted_in_their_turn(backup):
    for day in ("2040-01-01", "2040-01-02", "2031-05-01"):
        backup(day, days="2")
    assert set(backup("2031-05-02", days="2")) == full("2040-01-02", "2031-05-01", "2031-05-02")
    assert set(backup("2031-05-03", days="2")) == full("2031-05-01", "2031-05-02", "2031-05-03")


def test_a_wrong_date_keeps_the_incremental_backups_from_before_it(backup):
    backup("2031-05-01")
    backup("2031-05-01 00:15")
    backup("2031-08-09")
    assert "incremental-2031-05-01T001500.backup" in backup("2031-05-01 00:45")


def test_backups_that_failed_their_check_displace_no_verified_one(backup):
    for day in (1, 2):
        backup(f"2031-05-0{day}", days="2")
    for day in (3, 4):
        backup(f"2031-05-0{day}", days="2", failing="verify", status=1)
    assert set(backup("2031-05-05", days="2")) == full("2031-05-01", "2031-05-02", "2031-05-05")


def test_failed_backup_keeps_old_backups(backup, tmp_path):
    before = {OLD, *full(*plant(tmp_path, 3))}
    assert set(backup("2031-05-01", days="1", failing="backup", status=1)) == before
    after = backup("2031-05-01", days="1", failing="verify", status=1)
    assert set(after) == before | full("2031-05-01")


def test_a_backup_that_failed_its_check_is_no_base(backup):
    backup("2031-05-01", failing="verify", status=1)
    assert backup("2031-05-01 00:15")["2031-05-01T001500.backup"] == ""


def test_each_day_has_its_own_chain_which_is_deleted_after_the_next_day(backup):
    for now in ("00:00", "00:15", "23:45"):
        backup(f"2031-05-01 {now}")
    assert backup("2031-05-02") == {
        OLD: "",
        "2031-05-01.backup": "",
        "incremental-2031-05-01T001500.backup": "2031-05-01.backup",
        "incremental-2031-05-01T234500.backup": "incremental-2031-05-01T001500.backup",
        "2031-05-02.backup": "",
    }
    assert set(backup("2031-05-03")) == {OLD, *full("2031-05-01", "2031-05-02", "2031-05-03")}


def test_a_failed_incremental_backup_starts_a_new_chain(backup):
    backup("2031-05-01")
    backup("2031-05-01 00:15", failing="incremental")
    assert backup("2031-05-01 00:30") == {
        OLD: "",
        "2031-05-01.backup": "",
        "2031-05-01T001500.backup": "",
        "incremental-2031-05-01T003000.backup": "2031-05-01T001500.backup",
    }
