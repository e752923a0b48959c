"""scripts/environment.py chooses a supported Python, and an installer that reaches an index."""

import hashlib
import os
import socket
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from scripts.environment import install_packages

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


@pytest.fixture
def wheel(tmp_path):
    path = tmp_path / "sample-1.0-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(
            "sample-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1.0\n"
        )
        archive.writestr(
            "sample-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n"
        )
        archive.writestr("sample-1.0.dist-info/RECORD", "")
    return path


@pytest.fixture
def install(wheel, tmp_path, monkeypatch):
    """A function that installs the wheel by its present hash, and returns the installer's name."""
    lock, target = tmp_path / "lock", tmp_path / "target"
    lock.write_text(f"sample==1.0 --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}")
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("UV_NO_CACHE", "1")

    def install(*options):
        install_packages(Path(sys.executable), *options, f"--target={target}", f"-r{lock}")
        return (target / "sample-1.0.dist-info/INSTALLER").read_text().strip()

    return install


def test_uv_is_preferred(install, wheel):
    assert install("--no-index", f"--find-links={wheel.parent}") == "uv"


def test_pip_takes_over_if_only_it_reaches_an_index(install, wheel, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(wheel.parent))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("UV_DEFAULT_INDEX", f"http://127.0.0.1:{closed.getsockname()[1]}")
        assert install() == "pip"


def test_neither_installer_accepts_an_altered_package(install, wheel, capfd):
    with zipfile.ZipFile(wheel, "a") as archive:
        archive.writestr("backdoor.py", "")
    with pytest.raises(subprocess.CalledProcessError):
        install("--no-index", f"--find-links={wheel.parent}")
    errors = capfd.readouterr().err
    assert "Hash mismatch" in errors
    assert "DO NOT MATCH THE HASHES" in errors
