"""`.ci/run` in a repository whose scripts only note that they were called."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PROGRAMS = (
    *("scripts/environment.py", "scripts/test", "scripts/conformance", "scripts/meter.py"),
    *("scripts/tools/check_wheels", "scripts/tools/check_typescript"),
)
PROGRAM = '#!/bin/sh\necho "$0 $* $SLOW_SAMPLE" >>../calls\n[ ! -e "../fail-${0##*/}" ]\n'
SLOW_TESTS = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("number", range(100))
def test_slow(number): pass

@pytest.mark.slow
@pytest.mark.timeout(900)
def test_long(): pass

def test_quick(): pass
"""

pytestmark = pytest.mark.linux


class Checkout:
    def __init__(self, directory):
        self.outside, self.root = directory, directory / "checkout"
        for name in PROGRAMS:
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(PROGRAM)
            (self.root / name).chmod(0o755)
        (self.root / ".ci").mkdir()
        (self.root / ".ci/install").touch()
        shutil.copy(ROOT / ".ci/run", self.root / ".ci")
        self.git("init")
        self.commit()

    def git(self, *arguments):
        author = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
        subprocess.run(["git", *author, *arguments], cwd=self.root, check=True, capture_output=True)

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--allow-empty", "--no-gpg-sign", "--message=A change")

    def run(self, *arguments, sample=""):
        """Return the exit status, the output, and the calls of the scripts."""
        calls = self.outside / "calls"
        calls.write_text("")
        environment = os.environ | {"SLOW_SAMPLE": sample}
        command = [self.root / ".ci/run", *arguments]
        result = subprocess.run(command, env=environment, capture_output=True, text=True)
        return result.returncode, result.stdout, calls.read_text()


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_the_full_set_skips_only_what_has_passed_and_names_the_rest(checkout):
    (checkout.outside / "fail-check_wheels").touch()
    status, output, _ = checkout.run("--full", "wheels", "meter")
    assert status == 1
    missing = re.search(r"Still missing on this commit: .ci/run --full (.*)", output)[1].split()
    assert {"wheels", "tests", "deploy"} <= set(missing)
    assert "meter" not in missing

    (checkout.outside / "fail-check_wheels").unlink()
    status, output, calls = checkout.run("--full", "wheels", "meter")
    assert (status, "check_wheels" in calls, "meter" in calls) == (0, True, False)
    assert "wheels" not in output.partition("Still missing")[2]


def test_a_part_with_one_failed_step_has_not_passed(checkout):
    only_the_first_fails = PROGRAM + "[ $# = 0 ]\n"
    (checkout.root / "scripts/test").write_text(only_the_first_fails)
    checkout.commit()
    for _ in range(2):
        assert checkout.run("--full", "tests")[0] == 1


def test_a_record_holds_for_one_commit_without_changes(checkout):
    checkout.run("--full", "meter")
    (checkout.root / "new.py").touch()
    _, output, calls = checkout.run("--full", "meter", "wheels")
    assert "meter" in calls
    assert "counts for no commit" in output

    checkout.commit()
    calls = checkout.run("--full", "meter", "wheels")[2]
    assert ("meter" in calls, "check_wheels" in calls) == (True, True)


def test_the_short_set_skips_nothing_and_says_how_to_repeat_its_slow_tests(checkout):
    checkout.run("--full", "frameworks")
    _, output, calls = checkout.run("frameworks")
    sample = re.search(r"SLOW_SAMPLE=(\d+) .ci/run frameworks", output)[1]
    assert f"(not slow or sampled) {sample}\n" in calls
    assert checkout.run("frameworks")[2] == calls

    samples = set()
    for number in range(5):
        (checkout.root / "file").write_text(str(number))
        checkout.commit()
        samples.add(re.search(r"SLOW_SAMPLE=(\d+)", checkout.run("frameworks")[1])[1])
    assert len(samples) > 1
    assert "sampled) 13\n" in checkout.run("frameworks", sample="13")[2]


def test_the_samples_divide_the_slow_tests_that_are_not_long(tmp_path):
    (tmp_path / "test_some.py").write_text(SLOW_TESTS)
    options = ["-q", "--collect-only", "-p", "tests.helpers.slow_sample", "-m", "sampled"]
    program = f"""if True:
        import os, pytest
        for sample in range(20):
            os.environ["SLOW_SAMPLE"] = str(sample)
            pytest.main({[*options, "-W", "ignore"]})
    """
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environment)
    chosen = re.findall(r"::(test_\S+)", output.decode())
    assert sorted(chosen) == sorted(f"test_slow[{number}]" for number in range(100))
