"""scripts/environment.py chooses a supported Python, and an installer that reaches an index."""

import hashlib
import os
import shlex
import shutil
import socket
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from scripts.environment import install_packages

SCRIPT = Path(__file__).resolve().parents[3] / "scripts" / "environment.py"
AS_PYTHON_3_15 = "sys.version_info = (3, 15, 0)"
WITHOUT_ENSUREPIP = "sys.modules['ensurepip'] = None"
WITHOUT_PIP = "sys.modules['pip'] = None"


class Machine:
    """A checkout that has only the script, and a PATH that has only the programs of a test."""

    def __init__(self, home):
        self.home, self.script = home, home / "scripts" / "environment.py"
        self.script.parent.mkdir()
        shutil.copy(SCRIPT, self.script)

    def add_program(self, name, code):
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{code}\n")
        path.chmod(0o755)
        return path

    def add_python(self, name, version):
        """It prints its version for `-c`, and otherwise its version and its arguments."""
        return self.add_program(name, f'[ "$1" = -c ] && echo {version} || echo {version} "$@"')

    def add_uv(self, *, on_install):
        """It knows a Python once `on_install` has created the file `known`."""
        python = self.add_python("uv-data/python", "3.14")
        find = f"[ -e ~/known ] && echo {python}"
        self.add_program("bin/uv", f"case $2 in find) {find};; install) {on_install};; esac")

    def run(self, *changes, call="main()"):
        arguments = f"sys.argv = [{str(self.script)!r}, '--dev']"
        program = "; ".join(["import sys", arguments, *changes, "from environment import *", call])
        return subprocess.run(
            [sys.executable, "-c", program],
            cwd=self.script.parent,
            env={"PATH": str(self.home / "bin"), "HOME": str(self.home)},
            capture_output=True,
            text=True,
        )


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_supported_python_on_the_path_is_used(machine):
    machine.add_program("bin/python3.14", "exit 127")
    machine.add_python("bin/python3.12", "3.12")
    assert machine.run(AS_PYTHON_3_15).stdout == f"3.12 {machine.script} --dev\n"


def test_uv_downloads_a_python_once_and_after_a_notice(machine):
    machine.add_python(".venv/bin/python", "3.15")
    machine.add_uv(on_install="echo downloaded; : > ~/known")
    notice, *rest = machine.run(AS_PYTHON_3_15).stdout.splitlines()
    assert notice.startswith("Downloading Python 3.14")
    assert rest == ["downloaded", f"3.14 {machine.script} --dev"]
    assert machine.run(AS_PYTHON_3_15).stdout == f"3.14 {machine.script} --dev\n"


def test_after_a_failed_download_the_advice_leads_to_a_python(machine):
    machine.add_uv(on_install="exit 2")
    result = machine.run(AS_PYTHON_3_15)
    assert result.returncode == 1
    assert "requires Python 3.11 to 3.14" in result.stderr
    assert result.stderr.endswith("/uv python install 3.14\n")

    machine.add_program("bin/conda", "")
    command = shlex.split(machine.run(AS_PYTHON_3_15).stderr.splitlines()[-1])
    assert command[:2] == ["conda", "create"]
    machine.add_python(Path(command[command.index("-p") + 1], "bin/python"), "3.14")
    assert machine.run(AS_PYTHON_3_15).stdout == f"3.14 {machine.script} --dev\n"


def test_without_ensurepip_uv_adds_pip_to_the_environment(machine):
    changes, call = (WITHOUT_ENSUREPIP, WITHOUT_PIP), "create_environment(VENV)"
    assert "Install uv, which needs no root" in machine.run(*changes, call=call).stderr

    machine.add_program(".local/bin/uv", 'echo "$@"')
    result = machine.run(*changes, call=call)
    assert result.returncode == 0, result.stderr
    assert (machine.home / ".venv/pyvenv.cfg").exists()
    assert f"--python {machine.home}/.venv/bin/python" in result.stdout
    assert result.stdout.endswith(" pip\n")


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
