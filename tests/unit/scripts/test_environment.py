"""scripts/environment.py, when it is started with an unsupported version of Python."""

import subprocess
import sys
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[3] / "scripts" / "environment.py"
AS_PYTHON_3_15 = """
import runpy, sys
sys.version_info = (3, 15, 0)
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def run(path):
    command = [sys.executable, "-c", AS_PYTHON_3_15, SCRIPT, "--dev"]
    return subprocess.run(command, env={"PATH": str(path)}, capture_output=True, text=True)


def test_supported_python_on_the_path_is_used(tmp_path):
    for name, code in (("python3.14", "exit 127"), ("python3.12", '[ "$1" = -c ] || echo "$@"')):
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / name).chmod(0o755)
    assert run(tmp_path).stdout == f"{SCRIPT} --dev\n"


def test_error_names_the_supported_versions(tmp_path):
    result = run(tmp_path)
    assert result.returncode == 1
    assert "requires Python 3.11 to 3.14" in result.stderr
